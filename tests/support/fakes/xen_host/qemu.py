"""The QMP sockets of a device model. Unlike rigs/device_model.py, this needs no QEMU.

    qemu.py LISTENER LISTENER STATE ARGUMENT...

The listeners are descriptors. The file STATE has the state of the devices, and STATE.size gets the size of the disk.
"""

import json
import os
import socket
import sys
import threading
from contextlib import suppress

VERSION = {"qemu": {"micro": 22, "minor": 2, "major": 7}, "package": ""}
running = threading.Event()


def execute(command: str, arguments: dict[str, object], fds: list[int]) -> object:
    match command:
        case "stop":
            running.clear()
        case "cont":
            running.set()
        case "query-status":
            return {"status": "running" if running.is_set() else "paused", "running": running.is_set()}
        case "add-fd":
            return {"fd": fds[-1], "fdset-id": 0}
        case "xen-save-devices-state":
            with open(sys.argv[3], "rb") as state:
                os.write(fds[-1], state.read())
        case "query-block":
            path = sys.argv[sys.argv.index("-drive") + 1].split(",")[0].removeprefix("file=")
            return [{"device": "disk0", "inserted": {"file": path}}]
        case "block_resize":
            with open(f"{sys.argv[3]}.size", "a", encoding="ascii") as size:
                print(arguments["size"], file=size)
        case _:
            assert command in ("qmp_capabilities", "query-migrate", "xen-set-global-dirty-log"), command
    return {}


def serve(listener: socket.socket) -> None:
    while True:
        with listener.accept()[0] as client, suppress(ConnectionError):
            client.sendall(json.dumps({"QMP": {"version": VERSION, "capabilities": ["oob"]}}).encode() + b"\r\n")
            fds: list[int] = []
            while (received := socket.recv_fds(client, 1 << 16, 1))[0]:
                text = received[0].decode()
                fds += received[1]
                while text := text.lstrip():
                    request, end = json.JSONDecoder().raw_decode(text)
                    result = execute(request.pop("execute"), request.pop("arguments", {}), fds)
                    client.sendall(json.dumps({"return": result, **request}).encode() + b"\r\n")
                    text = text[end:]


if __name__ == "__main__":
    for fd in sys.argv[1:3]:
        threading.Thread(target=serve, args=(socket.socket(fileno=int(fd)),)).start()
