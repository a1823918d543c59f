/* The specification of a cluster's ownership protocol, in Promela. cluster.md explains it under "The specification".
 *
 * There is no timer: each enabled step may happen at any time, and etcd may apply a request arbitrarily late, or never.
 * Each macro that is tested with #ifdef removes one rule. tests/simulation/test_specification.py checks that the model
 * is safe with all rules, and unsafe without any one of them.
 */

#define LAST_TERM 8 /* enough for a failover, its relinquish, a boot, a new standby and another failover */
#define NONE 2      /* in place of the hosts 0 and 1 */

mtype = { STANDBY, BOOT, FAILOVER, RELINQUISH };

typedef Record { byte term; byte owner; byte standby; mtype cause }

typedef Host {
    Record adopted; byte intent; bool up_to_date; bool never_ran; /* on stable storage */
    bool runs; bool unblocked;                                    /* its domain */
    Record request;                                               /* a compare-and-swap in flight; term 0: none */
    bool current                                                  /* for the assertions: it has every confirmed write */
}

Record etcd;
Host hosts[2];

#define here hosts[h]
#define peer hosts[1 - h]
#define is_owner (here.adopted.owner == h)
#define is_standby (here.adopted.standby == h)
#define has_intent(host) (host.intent > host.adopted.term)
#define may_propose (here.request.term == 0 && here.adopted.term < LAST_TERM)

/* Rule 1: the owner unblocks output or boots only in an adopted term without a standby. */
#ifdef UNBLOCK_WITH_A_STANDBY
#define may_unblock is_owner
#else
#define may_unblock is_alone
#endif
#define is_alone (is_owner && here.adopted.standby == NONE)

/* Rule 2: a standby with a stored claim sends nothing to the owner. */
#ifdef REPLY_AFTER_A_CLAIM
#define peer_replies true
#else
#define peer_replies !has_intent(peer)
#endif
#define in_session (is_owner && here.adopted.standby == 1 - h && peer.adopted.term == here.adopted.term && peer_replies)

/* Without a replica, the standby replies only after it has cleared its flag. */
#ifdef STAY_UP_TO_DATE_WITHOUT_A_REPLICA
#define flag_after_reply peer.up_to_date
#else
#define flag_after_reply false
#endif

#ifdef CLAIM_WITH_OUTDATED_DISKS
#define may_claim is_standby
#else
#define may_claim (is_standby && (here.up_to_date || has_intent(here)))
#endif

/* Rule 4: a guest that has run is not relinquished, and one that may be relinquished does not run. */
#ifdef RELINQUISH_AFTER_A_RUN
#define may_relinquish is_alone
#else
#define may_relinquish (is_alone && here.never_ran)
#endif
#ifdef START_DURING_A_RELINQUISH
#define may_start is_alone
#else
#define may_start (is_alone && !(here.never_ran && has_intent(here)))
#endif

inline set(record, new_term, new_owner, new_standby, new_cause) {
    record.term = new_term; record.owner = new_owner; record.standby = new_standby; record.cause = new_cause
}

/* The intent is stored first, because the host may not learn the outcome before it restarts. */
inline propose(next_owner, next_standby, next_cause) {
    here.intent = here.adopted.term + 1;
    set(here.request, here.intent, next_owner, next_standby, next_cause)
}

/* No confirmed write is lost, and only one copy serves. */
inline reply_to_a_client() {
    assert(here.current);
    assert(!(peer.runs && peer.unblocked))
}

proctype host(byte h) {
end:
    do
    /* The guest confirms a write: directly, or after the standby's ack. */
    :: d_step { here.runs && here.unblocked -> reply_to_a_client(); peer.current = false }
    :: d_step { here.runs && !here.unblocked && in_session && peer.up_to_date -> reply_to_a_client(); peer.current = true }

    /* A sync overwrites the standby's disks, and blocks the output. */
    :: d_step { here.runs && in_session ->
                assert(here.current); here.unblocked = false; peer.current = true; peer.up_to_date = true }
    /* The standby replies that it has no replica. */
    :: d_step { here.runs && in_session -> peer.up_to_date = flag_after_reply; here.unblocked = true }

    /* The agent unblocks the output, or starts the guest from its replica or its disks. */
    :: d_step { here.runs && may_unblock && !here.never_ran -> here.unblocked = true }
    :: d_step { !here.runs && may_start ->
                assert(here.current); here.runs = true; here.unblocked = true; here.never_ran = false }
    /* The domain ends, by a crash, a power failure or the agent of a former owner. */
    :: d_step { here.runs -> here.runs = false; here.unblocked = false }

    /* The agent sends a compare-and-swap of its adopted record. */
    :: d_step { may_propose && is_owner && !is_alone -> propose(h, NONE, STANDBY) }
    :: d_step { may_propose && is_alone && here.runs -> propose(h, 1 - h, STANDBY) }
    :: d_step { may_propose && is_owner && !here.runs -> propose(h, NONE, BOOT) }
    :: d_step { may_propose && may_claim -> propose(h, NONE, FAILOVER) }
    :: d_step { may_propose && may_relinquish -> propose(1 - h, NONE, RELINQUISH) }

    /* etcd applies it. Or it loses, or never arrives. */
    :: d_step { here.request.term == etcd.term + 1 ->
                set(etcd, here.request.term, here.request.owner, here.request.standby, here.request.cause);
                set(here.request, 0, 0, 0, 0) }
    :: d_step { here.request.term != 0 -> set(here.request, 0, 0, 0, 0) }

    /* The agent adopts etcd's record. It may skip terms. */
    :: d_step { here.adopted.term < etcd.term ->
                here.never_ran = etcd.owner == h && (etcd.cause == FAILOVER || (etcd.cause == BOOT && here.never_ran));
                here.up_to_date = false;
                set(here.adopted, etcd.term, etcd.owner, etcd.standby, etcd.cause) }
    od
}

init {
    atomic {
        set(etcd, 1, 0, 1, STANDBY);
        set(hosts[0].adopted, 1, 0, 1, STANDBY);
        set(hosts[1].adopted, 1, 0, 1, STANDBY);
        hosts[0].runs = true; hosts[0].unblocked = true; hosts[0].current = true;
        run host(0); run host(1)
    }
}
