/* Model of the rule by which Raft rebuilds a lost log (`raft/core.py`), for the model checker Spin.
 *
 * Spin tries every order of elections, writes, replication, lost logs and rebuilds within the bounds below. It checks that a term
 * has at most one leader, and that each leader has all entries that earlier leaders have committed. `test_model.py` runs it.
 *
 * The model has no queues of messages. It allows late, lost and repeated messages in two ways:
 *
 * - The log of each term's leader remains in the state. Any server whose term is not higher can receive any prefix of that log, at
 *   any time. So a server that has lost its term with its log also accepts old messages of deposed leaders.
 * - A vote or an acknowledgement counts at once, and still counts after its sender has lost its log, like one that arrives late.
 *
 * Left out: changes of membership, snapshots, reads, and a rebuild that begins with an outdated log instead of an empty one.
 * Pre-votes, timeouts and restarts that keep the log are left out too, because they only prevent steps that the model allows.
 */

#ifndef SERVERS
#define SERVERS 3
#define TERMS 3   /* The highest term. */
#define ENTRIES 3 /* The length of the longest log. */
#define LOSSES 2  /* How often a log is lost, on any servers. */
#endif

/* The test also weakens the rule, and then expects a lost write. */
#define WHOLE_RULE 0
#define NO_COMMIT 1 /* A rebuild ends as soon as the server has the leader's log. */
#define NO_RULE 2   /* A server without a log votes, and counts, like any other. */
#ifndef RULE
#define RULE WHOLE_RULE
#endif

typedef Server {
    byte term;
    bool has_voted;
    byte votes;      /* The votes for this candidate in its term, or 0 if it is not a candidate. */
    bool leads;
    byte last_term;  /* The log is a prefix of the log of this term's leader (paper, 5.3), */
    byte last_index; /* and ends at this index. */
    bool is_rebuilding
}

typedef Leader {
    bool is_deposed;
    byte log[ENTRIES + 1]; /* The term of each entry, from index 1 on. */
    byte last_index;       /* 0 if the term has had no leader. */
    byte commit;
    byte match[SERVERS];   /* The index that each server has acknowledged, or 0 if that is committed already. */
    byte noop[SERVERS]     /* The index of the no-op entry for the rebuild of each server, or 0. */
}

Server server[SERVERS];
Leader leader[TERMS + 1];
byte losses;
hidden byte i, u, count;

#define me server[_pid]
#define is_majority(number) (2 * (number) > SERVERS)
#define has_entry(at) (me.last_index >= at && leader[me.last_term].log[at] == leader[t].log[at])
#define is_up_to_date(s) (s.last_term > me.last_term || s.last_term == me.last_term && s.last_index >= me.last_index)
#define has_begun(s) (s.term || s.is_rebuilding)

/* This server moves to the term t of the step. */
inline enter_term() {
    if
    :: t != me.term && me.leads -> leader[me.term].is_deposed = true; for (i : 0 .. SERVERS - 1) { leader[me.term].match[i] = 0 }
    :: else
    fi;
    if
    :: t != me.term -> me.term = t; me.has_voted = false; me.votes = 0; me.leads = false
    :: else
    fi
}

/* Server s, which leads the term t, appends an entry to its log. */
inline append(s) {
    leader[t].last_index++;
    leader[t].log[leader[t].last_index] = t;
    leader[t].match[s] = leader[t].last_index;
    server[s].last_term = t;
    server[s].last_index = leader[t].last_index
}

/* The leader of the term t commits its entry at `index` if a majority has acknowledged it (paper, 5.4.2). */
inline try_commit() {
    count = 0;
    for (i : 0 .. SERVERS - 1) { count = count + (leader[t].match[i] >= index) }
    if
    :: is_majority(count) ->
        leader[t].commit = index;
        for (i : 0 .. SERVERS - 1) { leader[t].match[i] = (leader[t].match[i] > index -> leader[t].match[i] : 0) }
    :: else
    fi
}

/* Each leader has the last entry that the leader of any earlier term has committed (paper, 5.4.3). */
inline check_no_write_is_lost() {
    for (u : 2 .. TERMS) {
        for (i : 1 .. u - 1) { assert(!leader[u].last_index || !leader[i].commit || leader[u].log[leader[i].commit] == i) }
    }
    skip /* A loop must not be the end of a d_step. */
}

active [SERVERS] proctype Steps() {
    byte t, other, index;
    do
    /* Servers that have done nothing are all alike, so it is enough that they begin in the order of their numbers. */
    :: atomic { _pid == 0 || has_begun(me) || has_begun(server[_pid - 1]) ->
        if
        /* Start an election. Rule 1: a server in a rebuild neither campaigns nor votes. */
        :: d_step { !me.is_rebuilding && me.term < TERMS -> t = me.term + 1; enter_term(); me.has_voted = true; me.votes = 1 }
        /* Vote for a candidate. */
        :: !me.is_rebuilding -> select (other : 0 .. SERVERS - 1); t = server[other].term;
            if
            :: d_step { server[other].votes && (t > me.term || t == me.term && !me.has_voted) && is_up_to_date(server[other]) ->
                enter_term(); me.has_voted = true; server[other].votes++
            }
            :: else
            fi
        /* Become leader. With a weakened rule, the search passes over a second leader of a term, to find a lost write. */
        :: d_step { is_majority(me.votes) && me.last_index < ENTRIES && (RULE == WHOLE_RULE || !leader[me.term].last_index) ->
            t = me.term; me.votes = 0; me.leads = true;
            assert(!leader[t].last_index);
            for (i : 1 .. me.last_index) { leader[t].log[i] = leader[me.last_term].log[i] }
            leader[t].last_index = me.last_index;
            append(_pid);
            check_no_write_is_lost()
        }
        /* Take a write. */
        :: d_step { me.leads && me.last_index < ENTRIES -> t = me.term; append(_pid) }
        /* Receive the log of the leader of the term t up to `index`. Rule 2: in a rebuild, that counts towards no majority. */
        :: select (t : 1 .. TERMS); select (index : 1 .. ENTRIES);
            if
            :: d_step { t >= me.term && index <= leader[t].last_index && !(me.leads && t == me.term) ->
                enter_term(); me.votes = 0;
                if
                :: !has_entry(index) -> me.last_term = leader[t].log[index]; me.last_index = index
                :: else
                fi;
                if
                :: !me.is_rebuilding && !leader[t].is_deposed && leader[t].log[index] == t &&
                        index > leader[t].commit && index > leader[t].match[_pid] ->
                    leader[t].match[_pid] = index; try_commit(); check_no_write_is_lost()
                :: else
                fi
            }
            :: else
            fi
        /* Rule 2: a leader that learns of a rebuild forgets what it knew of that log, and appends a no-op entry. */
        :: me.is_rebuilding -> select (other : 0 .. SERVERS - 1); t = server[other].term;
            if
            :: d_step { server[other].leads && t >= me.term && !leader[t].noop[_pid] && leader[t].last_index < ENTRIES ->
                enter_term(); append(other); leader[t].match[_pid] = 0; leader[t].noop[_pid] = leader[t].last_index
            }
            :: else
            fi
        /* Rule 3: the rebuild ends when the others have committed that entry, and this server has stored it. */
        :: me.is_rebuilding -> t = me.term; index = leader[t].noop[_pid];
            if
            :: d_step { index && has_entry(index) && (leader[t].commit >= index || RULE == NO_COMMIT) ->
                me.is_rebuilding = false; me.has_voted = true; leader[t].noop[_pid] = 0
            }
            :: else
            fi
        /* Lose the log, the term and the vote. The next rebuild has a new ID, so no earlier no-op entry can end it. */
        :: d_step { losses < LOSSES ->
            losses++; t = 0; enter_term(); me.last_term = 0; me.last_index = 0;
            for (u : 1 .. TERMS) { leader[u].noop[_pid] = 0 }
            me.is_rebuilding = (RULE != NO_RULE)
        }
        fi;
        t = 0; other = 0; index = 0
    }
    od
}
