/* See control.h. */
#include "../../../native/csrc/strict.h"
#include "control.h"

void control_read_stats(struct control *c, struct control_stats *stats)
{
    const uint64_t *populated = control_populated(c);
    uint64_t words = bitmap_words(c->nr_pfns);

    stats->output = c->output;
    stats->step = LOAD(c->step);
    stats->paused = LOAD(c->paused);
    stats->ended = LOAD(c->ended);
    stats->log_on = LOAD(c->log_on);
    stats->ram_pages = 0;
    for (uint64_t w = 0; w < words; w++)
        stats->ram_pages += (uint64_t)__builtin_popcountll(LOAD(populated[w]));
}
