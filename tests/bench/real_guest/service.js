// A service that keeps formatting strings into a map. It replies to each request with their number so far.
const ENTRIES = 100000;
const BATCH = 500; // strings between two polls for requests: about a millisecond
const map = new Map();
let count = 0;

function work() {
    for (const end = count + BATCH; count < end; count++) map.set(count % ENTRIES, `value ${count} of ${end}`);
    setImmediate(work);
}

process.stdin.on("data", () => process.stdout.write(`${count}\n`));
process.stdin.on("end", () => process.exit());
work();
