/* One Raft group with recovery, the restart check, ReadIndex and single-server changes.
 * docs/development/simulator.md lists the properties, and __init__.py the omissions.
 *
 * Each d_step is one atomic step, "guard -> effect", of node n, which may send a request to node m.
 * A request is handled in the step that sends it. The sender keeps the reply and acts on it in a
 * later step, so replies can be arbitrarily old. Unused variables are zeroed to merge equal states.
 *
 * The runner defines WITHOUT (the condition to remove, or 0), and the fields of catalog.Scenario in
 * upper case. The encodings allow 5 nodes, 7 terms and 4 entries. */

/* -- conditions, each with the function in raftcache that implements it */

#define ON(condition) (WITHOUT != condition)

/* A waiting replica does not vote, campaign or acknowledge entries. */
#define RESTART_WAITS 1         /* raft.group:RaftGroup.hard_state_durable */
/* It confirms no read. */
#define RESTART_NO_CONFIRM 2    /* raft.group:RaftGroup.may_vote */
/* It does not reply to a recovery. */
#define RESTART_NO_REPLY 3      /* raft.repair.recovery:Recovery.on_request */
/* It waits for the voters of all reported configurations. */
#define RESTART_ALL_CONFIGS 4   /* raft.repair.restart_check:RestartCheck._other_voters */
/* It waits for all nodes if there are fewer than 3 voters, or one has no state. */
#define RESTART_ALL_MEMBERS 5   /* raft.repair.restart_check:RestartCheck._missing */
/* It then enters the highest reported term. */
#define RESTART_ENTERS_TERM 6   /* raft.repair.restart_check:RestartCheck._end_wait */
/* It votes only in later terms. */
#define RESTART_LATER_VOTE 7    /* raft.repair.restart_check:RestartCheck.may_elect */
/* It helps to elect no log that is behind a reported one. */
#define RESTART_LOGS 8          /* raft.repair.restart_check:RestartCheck.may_elect */

/* A leader is confirmed by a quorum without the replica that queries. */
#define CONFIRMED_QUORUM 9      /* raft.repair.recovery:is_confirmed */
/* No member of that quorum has a later term. */
#define CONFIRMED_TERM 10       /* raft.repair.recovery:is_confirmed */
/* A recovering replica records a vote for that leader. */
#define RECOVERY_VOTES 11       /* raft.repair.recovery:Recovery._follow */
/* It votes again only once it has the leader's reported log. */
#define RECOVERY_CATCHES_UP 12  /* raft.repair.recovery:Recovery.advance */
/* A vote does not count if a later incarnation of the voter is known. */
#define INCARNATIONS 13         /* raft.leadership.election:Election._is_current_incarnation */
/* An acknowledgment counts only on its connection. */
#define RECONNECT_FORGETS 14    /* raft.replication.progress:Progress.disconnect */

/* A read requires a commit in the leader's term. */
#define READ_OWN_TERM 15        /* raft.reads.read_index:GroupReads._own_term_committed */
/* Only the confirmations of current voters count. */
#define READ_VOTERS_ONLY 16     /* raft.reads.read_index:GroupReads.on_confirmed */
/* A recovering replica confirms no read. */
#define READ_NOT_RECOVERING 17  /* raft.reads.read_index:GroupReads.on_check */

/* A change requires a commit in the leader's term. */
#define CHANGE_OWN_TERM 18      /* raft.reconfiguration:Reconfiguration.can_change */
/* The previous change must be committed. */
#define CHANGE_SETTLED 19       /* raft.reconfiguration:Reconfiguration.can_change */
/* A leader counts acknowledgments only for indexes at or after its latest configuration entry. */
#define COMMIT_WITH_CHANGE 20   /* raft.pysyncobj.engine:SyncObj.advance_commit */

/* -- sets of nodes, as bit masks */

#define NOBODY NODES
#define BIT(x) (1 << (x))
#define ALL (BIT(NODES) - 1)
#define FIRST_SET (BIT(FIRST_VOTERS) - 1)
#define IN(x, set) (((set) >> (x)) & 1)
#define ADD(x, set) set = set | BIT(x)
#define REMOVE(x, set) set = set & ~BIT(x)
#define SIZE(set) (IN(0, set) + IN(1, set) + IN(2, set) + IN(3, set) + IN(4, set))
#define QUORUM(set, voters) (2 * SIZE((set) & (voters)) > SIZE(voters))
/* The union of F(x, arg) over all nodes x. A guard cannot contain a loop. */
#define UNION(F, arg) (F(0, arg) | F(1, arg) | F(2, arg) | F(3 % NODES, arg) | F(4 % NODES, arg))
#define MAX(a, b) ((a) > (b) -> (a) : (b))

/* -- state */

mtype = { follower, candidate, leader }             /* roles */
mtype = { intact, waiting, querying, catchingUp }   /* RecoveryPhase and RestartCheck.waiting */
mtype = { none, loss, rollback }                    /* values of FAULT */

mtype role[NODES], phase[NODES];
bool voted[NODES];
byte term[NODES], last[NODES], entries[NODES * (ENTRIES + 1)];
byte votes[NODES];                          /* of a candidate */
byte commit[NODES], match[NODES * NODES];   /* of a leader */
byte followedTerm[NODES], target[NODES];    /* of a replica that is catching up */

typedef Replies {                           /* to a recovery or restart check */
  byte from, withState, terms[NODES];
  byte leaderBit, leaderTerm, leaderVoters, leaderLast   /* of the latest leader that replied */
}
Replies replies[NODES];

byte victim = NOBODY;                       /* the node whose disk was lost or rolled back */
byte reportedVoters[NODES], reportedEnd[NODES], reportedTerm;   /* its restart check */
byte oldVotes, oldAcks;                     /* the nodes that hold one from its old incarnation */
byte knowsRestart;                          /* the nodes that know its new incarnation */

byte reader = NOBODY, confirmations;        /* a read whose index is too low */
byte changes;

/* History for the properties: terms that had a leader, and committed entries with their terms. */
byte elected, chosen[ENTRIES + 1], chosenIn[ENTRIES + 1], chosenLast;
hidden byte i, highest;

/* An entry holds its term and the voters that are in effect after it. */
#define ENTRY(t, voters) ((t) << 5 | (voters))
#define LOG(x, k) entries[(x) * (ENTRIES + 1) + (k)]
#define TERM_AT(x, k) (LOG(x, k) >> 5)
#define VOTERS_AT(x, k) (LOG(x, k) & 31)
#define VOTERS(x) VOTERS_AT(x, last[x])
#define END(x) (8 * TERM_AT(x, last[x]) + last[x])   /* orders logs as in Raft section 5.4.1 */
#define MATCH(x, y) match[(x) * NODES + (y)]
#define OWN_TERM(x) (TERM_AT(x, commit[x]) == term[x])
#define SETTLED(x) (VOTERS_AT(x, commit[x]) == VOTERS(x))
#define HAS_STATE(x) (phase[x] == intact || phase[x] == waiting)
#define WAITS(x, condition) (phase[x] == waiting && ON(condition))

/* -- effects that several steps share */

#define WHEN(test, effect) if :: (test) -> effect :: else fi
#define REQUIRE(test, property) WHEN(!(test), printf(property); assert(false))

inline resign(x) {
  role[x] = follower; votes[x] = 0; commit[x] = 0;
  for (i : 0 .. NODES - 1) { MATCH(x, i) = 0 }
  REMOVE(x, oldVotes); REMOVE(x, oldAcks);
  WHEN(!oldVotes, knowsRestart = 0);
  WHEN(reader == x, reader = NOBODY; confirmations = 0)
}

inline enter(x, t) { WHEN(t > term[x], term[x] = t; voted[x] = false; resign(x)) }

inline append(x, voters) { LOG(x, last[x] + 1) = ENTRY(term[x], voters); last[x]++ }

inline truncate(x, k) { for (i : k + 1 .. ENTRIES) { LOG(x, i) = 0 }; last[x] = k }

inline forgetLeader(x) {
  replies[x].leaderBit = 0; replies[x].leaderTerm = 0;
  replies[x].leaderVoters = 0; replies[x].leaderLast = 0
}

inline forgetReplies(x) {
  for (i : 0 .. NODES - 1) { replies[x].terms[i] = 0; WHEN(x == victim, reportedVoters[i] = 0) }
  replies[x].from = 0; replies[x].withState = 0; forgetLeader(x)
}

inline forgetLogsUpTo(limit) {
  for (i : 0 .. NODES - 1) { WHEN(reportedEnd[i] <= limit, reportedEnd[i] = 0) }
  skip                          /* Spin rejects a loop at the end of a d_step */
}

inline erase(x) {
  resign(x); truncate(x, 0); forgetReplies(x);
  phase[x] = querying; term[x] = 0; voted[x] = false; followedTerm[x] = 0; target[x] = 0;
  WHEN(x == victim, reportedTerm = 0; forgetLogsUpTo(255))
}

inline noticeRestart(x) {
  WHEN(oldVotes, ADD(x, knowsRestart));
  WHEN(IN(x, oldAcks) && ON(RECONNECT_FORGETS), MATCH(x, victim) = 0; REMOVE(x, oldAcks))
}

inline connect() { WHEN(n == victim, noticeRestart(m)); WHEN(m == victim, noticeRestart(n)) }

inline acceptLeader() { connect(); enter(m, term[n]); resign(m) }

/* -- elections */

#define MAY_VOTE(x) (HAS_STATE(x) && !WAITS(x, RESTART_WAITS))
#define AHEAD(x, logEnd) (reportedEnd[x] > logEnd)
#define MAY_ELECT(x, t, logEnd) (x != victim || (t > reportedTerm && !UNION(AHEAD, logEnd)))
#define VOID_VOTES (ON(INCARNATIONS) && IN(n, oldVotes & knowsRestart) -> BIT(victim) : 0)

inline campaign() { d_step {    /* raft.leadership.election:Election.campaign */
  role[n] != leader && MAY_VOTE(n) && IN(n, VOTERS(n)) && MAY_ELECT(n, term[n] + 1, END(n)) &&
  term[n] < TERMS && last[n] < ENTRIES ->
  printf("%d campaigns in term %d\n", n, term[n] + 1);
  term[n]++; resign(n); role[n] = candidate; voted[n] = true; votes[n] = BIT(n)
} }

inline requestVote() { d_step { /* raft.leadership.election:Election.on_request_vote */
  role[n] == candidate && IN(m, VOTERS(n)) && MAY_VOTE(m) &&
  (term[m] < term[n] || (term[m] == term[n] && !voted[m])) ->
  connect(); enter(m, term[n]);
  if
  :: END(n) >= END(m) && MAY_ELECT(m, term[n], END(n)) ->
     printf("%d votes for %d\n", m, n);
     voted[m] = true; ADD(m, votes[n]);
     WHEN(IN(m, knowsRestart), ADD(n, knowsRestart));
     WHEN(m == victim, REMOVE(n, oldVotes))
  :: else -> printf("%d denies its vote to %d\n", m, n)
  fi
} }

inline lead() { d_step {        /* raft.leadership.election:Election._count_votes */
  role[n] == candidate && QUORUM(votes[n] & ~VOID_VOTES, VOTERS(n)) ->
  printf("%d leads term %d\n", n, term[n]);
  REQUIRE(!IN(term[n], elected), "violates election safety\n");
  for (i : 1 .. chosenLast) {
    REQUIRE(chosenIn[i] > term[n] || LOG(n, i) == chosen[i], "violates leader completeness\n")
  }
  ADD(term[n], elected); resign(n); role[n] = leader; append(n, VOTERS(n))
} }

/* -- membership changes */

#define CAN_CHANGE (changes < CHANGES && \
  (OWN_TERM(n) || !ON(CHANGE_OWN_TERM)) && (SETTLED(n) || !ON(CHANGE_SETTLED)))

/* Unlike the code, this does not wait for replicas to catch up, which they can undo by failing. */
inline change() { d_step {      /* raft.reconfiguration:Reconfiguration._change */
  role[n] == leader && CAN_CHANGE && last[n] < ENTRIES && SIZE(VOTERS(n) ^ BIT(m)) >= MIN_VOTERS ->
  if
  :: IN(m, VOTERS(n)) -> printf("%d removes %d at index %d\n", n, m, last[n] + 1); MATCH(n, m) = 0
  :: else -> printf("%d adds %d at index %d\n", n, m, last[n] + 1)
  fi;
  changes++; append(n, VOTERS(n) ^ BIT(m))
} }

inline deleteReplica() { d_step { /* cluster.replica.manager:ReplicaManager.on_leader_report */
  role[n] == leader && OWN_TERM(n) && SETTLED(n) && IN(m, FIRST_SET & ~VOTERS(n)) &&
  phase[m] != querying && term[m] <= term[n] ->
  printf("%d deletes its replica\n", m);
  MATCH(n, m) = 0; erase(m)
} }

/* -- replication */

#define HOLDER(x, k) ((x == n || MATCH(n, x) >= k) << (x))

inline write() { d_step {       /* raft.group:RaftGroup.propose */
  role[n] == leader && last[n] < WRITES ->
  printf("%d appends a write\n", n);
  append(n, VOTERS(n))
} }

inline replicate(k) { d_step {  /* raft.replication.replication:Replication.on_append */
  role[n] == leader && k <= last[n] && (MATCH(n, m) < k || last[m] < k) &&
  (IN(m, VOTERS(n)) || CAN_CHANGE) &&   /* a voter or a learner */
  term[m] <= term[n] && phase[m] != querying ->
  printf("%d replicates up to index %d to %d\n", n, k, m);
  acceptLeader();
  WHEN(LOG(m, k) != LOG(n, k), truncate(m, k); for (i : 1 .. k) { LOG(m, i) = LOG(n, i) });
  if
  :: !WAITS(m, RESTART_WAITS) && k > commit[n] && TERM_AT(n, k) == term[n] ->
     MATCH(n, m) = MAX(k, MATCH(n, m))
  :: else
  fi;
  WHEN(m == victim && phase[m] == intact, forgetLogsUpTo(END(m)))
} }

inline commitUpTo(k) { d_step { /* raft.pysyncobj.engine:SyncObj.advance_commit */
  role[n] == leader && commit[n] < k && k <= last[n] && TERM_AT(n, k) == term[n] &&
  (VOTERS_AT(n, k) == VOTERS(n) || !ON(COMMIT_WITH_CHANGE)) &&   /* one change at most is pending */
  QUORUM(UNION(HOLDER, k), VOTERS(n)) ->
  printf("%d commits up to index %d\n", n, k);
  for (i : 1 .. k) {
    REQUIRE(i > chosenLast || chosen[i] == LOG(n, i), "violates state machine safety\n");
    WHEN(i > chosenLast, chosen[i] = LOG(n, i); chosenIn[i] = term[n])
  }
  for (i : 0 .. NODES - 1) { WHEN(MATCH(n, i) <= k, MATCH(n, i) = 0) }
  commit[n] = k; chosenLast = MAX(chosenLast, k)
} }

/* -- reads: only stale ones begin, so none may complete */

inline beginRead() { d_step {   /* raft.reads.read_index:GroupReads.begin_round */
  role[n] == leader && (OWN_TERM(n) || !ON(READ_OWN_TERM)) &&
  reader == NOBODY && commit[n] < chosenLast ->
  printf("%d begins a read at index %d\n", n, commit[n]);
  reader = n; confirmations = BIT(n)
} }

/* The code checks only voters. Here any node may confirm, as a check can arrive after a removal. */
inline confirmRead() { d_step { /* raft.reads.read_index:GroupReads.on_check */
  reader == n && !IN(m, confirmations) && term[m] <= term[n] &&
  !WAITS(m, RESTART_NO_CONFIRM) && (HAS_STATE(m) || !ON(READ_NOT_RECOVERING)) ->
  printf("%d confirms the read of %d\n", m, n);
  acceptLeader(); ADD(m, confirmations)
} }

inline completeRead() { d_step {    /* raft.reads.read_index:GroupReads.on_confirmed */
  reader == n &&
  2 * SIZE(confirmations & (ON(READ_VOTERS_ONLY) -> VOTERS(n) : ALL)) > SIZE(VOTERS(n)) ->
  printf("%d completes the read\n", n);
  REQUIRE(false, "violates read freshness\n")
} }

/* -- faults */

/* The first followers are symmetric, so node 1 stands for all of them. */
#define MAY_FAIL (victim == NOBODY && (n < 2 || n >= FIRST_VOTERS))

inline restart() {
  victim = n; resign(n);
  for (i : 0 .. NODES - 1) {
    WHEN(IN(n, votes[i]), ADD(i, oldVotes));
    WHEN(MATCH(i, n) > 0, ADD(i, oldAcks))
  }
}

inline loseDisk() { d_step {
  FAULT == loss && MAY_FAIL ->
  printf("%d loses its data\n", n);
  restart(); erase(n)
} }

inline rollBack(k) { d_step {
  FAULT == rollback && MAY_FAIL && phase[n] == intact && k <= last[n] ->
  printf("%d restarts with its log up to index %d\n", n, k);
  restart(); truncate(n, k); term[n] = TERM_AT(n, k); voted[n] = false; phase[n] = waiting
} }

/* -- queries of a recovery or restart check */

#define LATER(x, r) ((r.terms[x] > r.leaderTerm) << (x))
#define IS_CONFIRMED(r) (r.leaderBit && \
  QUORUM(r.withState | (ON(CONFIRMED_QUORUM) -> 0 : BIT(n)), r.leaderVoters) && \
  !(ON(CONFIRMED_TERM) && (UNION(LATER, r) & r.withState & r.leaderVoters)))

inline recordLog() {            /* raft.repair.restart_check:RestartCheck.on_reply */
  if
  :: ON(RESTART_LOGS) && HAS_STATE(m) && IN(m, VOTERS(m)) ->
     WHEN(!reportedEnd[m] || END(m) < reportedEnd[m], reportedEnd[m] = END(m))
  :: else -> reportedEnd[m] = 0
  fi
}

/* A recovery discards its earlier rounds, so one reply per peer suffices. */
inline query() { d_step {       /* raft.repair.recovery:Recovery.on_request */
  phase[n] == waiting ||
  (phase[n] == querying && !IN(m, replies[n].from) && !WAITS(m, RESTART_NO_REPLY)) ->
  printf("%d queries %d (%e, term %d)\n", n, m, phase[m], term[m]);
  connect(); ADD(m, replies[n].from); replies[n].terms[m] = term[m];
  if :: HAS_STATE(m) -> ADD(m, replies[n].withState) :: else -> REMOVE(m, replies[n].withState) fi;
  WHEN(IN(m, replies[n].leaderBit), forgetLeader(n));
  if
  :: role[m] == leader && term[m] > replies[n].leaderTerm ->
     replies[n].leaderBit = BIT(m); replies[n].leaderTerm = term[m];
     replies[n].leaderVoters = VOTERS(m);
     WHEN(phase[n] == querying, replies[n].leaderLast = last[m])
  :: else
  fi;
  WHEN(phase[n] == waiting, reportedVoters[m] = VOTERS(m); recordLog())
} }

/* -- the restart check */

#define REPORTED(x, on) (on -> reportedVoters[x] : 0)
#define KNOWN_VOTERS (VOTERS(n) | UNION(REPORTED, ON(RESTART_ALL_CONFIGS)))
#define INCONCLUSIVE(x, r) ((SIZE(reportedVoters[x]) < 3 || !IN(x, r.withState)) << (x))
#define NEEDS_ALL(r) (SIZE(VOTERS(n)) < 3 || (UNION(INCONCLUSIVE, r) & r.from & KNOWN_VOTERS))
#define NEEDED(r) (ON(RESTART_ALL_MEMBERS) && NEEDS_ALL(r) -> ALL : KNOWN_VOTERS)

inline endWait() { d_step {     /* raft.repair.restart_check:RestartCheck._end_wait */
  phase[n] == waiting &&
  (IS_CONFIRMED(replies[n]) || !(NEEDED(replies[n]) & ~replies[n].from & ~BIT(n))) ->
  printf("%d ends its wait\n", n);
  highest = 0;
  for (i : 0 .. NODES - 1) { highest = MAX(highest, replies[n].terms[i]) }
  WHEN(ON(RESTART_ENTERS_TERM), enter(n, highest));
  WHEN(ON(RESTART_LATER_VOTE), reportedTerm = highest);
  forgetLogsUpTo(END(n)); forgetReplies(n); phase[n] = intact
} }

inline queryLog() { d_step {    /* raft.repair.restart_check:RestartCheck.query */
  n == victim && phase[n] == intact && reportedEnd[m] ->
  printf("%d queries the log of %d again\n", n, m);
  recordLog(); forgetLogsUpTo(END(n))
} }

/* -- recovery */

inline follow() { d_step {      /* raft.repair.recovery:Recovery._follow */
  phase[n] == querying && IS_CONFIRMED(replies[n]) && replies[n].leaderTerm >= term[n] ->
  printf("%d follows the leader of term %d\n", n, replies[n].leaderTerm);
  term[n] = replies[n].leaderTerm; voted[n] = ON(RECOVERY_VOTES);
  followedTerm[n] = term[n]; target[n] = replies[n].leaderLast;
  forgetReplies(n); phase[n] = catchingUp
} }

#define CAUGHT_UP (TERM_AT(n, last[n]) == followedTerm[n] && last[n] >= target[n])

inline endCatchUp() { d_step {  /* raft.repair.recovery:Recovery.advance */
  phase[n] == catchingUp && (term[n] > followedTerm[n] || CAUGHT_UP || !ON(RECOVERY_CATCHES_UP)) ->
  phase[n] = (term[n] > followedTerm[n] -> querying : intact); followedTerm[n] = 0; target[n] = 0;
  printf("%d is %e\n", n, phase[n])
} }

/* -- schedules */

proctype node(byte n) {
  do
  :: campaign() :: lead() :: write()
  :: commitUpTo(1) :: commitUpTo(2) :: commitUpTo(3) :: commitUpTo(4)
  :: beginRead() :: completeRead()
  :: rollBack(0) :: rollBack(1) :: rollBack(2) :: rollBack(3) :: rollBack(4) :: endWait()
  :: loseDisk() :: follow() :: endCatchUp()
  od
}

proctype pair(byte n, m) {
  do
  :: replicate(1) :: replicate(2) :: replicate(3) :: replicate(4)
  :: requestVote() :: confirmRead() :: change() :: deleteReplica() :: query() :: queryLog()
  od
}

/* Node 0 leads term 1, and has committed index 0 on all nodes, including the learners. */
init {
  byte a, b;
  atomic {
    for (a : 0 .. NODES - 1) {
      role[a] = follower; phase[a] = intact; term[a] = 1; voted[a] = true;
      LOG(a, 0) = ENTRY(1, FIRST_SET);
      run node(a);
      for (b : 0 .. NODES - 1) { WHEN(a != b, run pair(a, b)) }
    }
    role[0] = leader; elected = BIT(1)
  }
}
