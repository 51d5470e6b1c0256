/* A multipath layer on libiscsi that behaves like dm-multipath.
 *
 * Each portal has one session, with one path for each LU. A command takes the path with the best ALUA
 * state: active/optimized, active/non-optimized, standby, then unavailable and offline. It waits while
 * that path is transitioning. Without port groups, all paths are equal.
 *
 * REPORT TARGET PORT GROUPS is sent on a new path, after 2A/06, 04/0A, 04/0B and 04/0C, and every second
 * on an idle path (after TEST UNIT READY). A path that is silent for two seconds gets the state that the
 * other paths report for it.
 *
 * A command is retried indefinitely after a unit attention, BUSY, TASK SET FULL, TASK ABORTED, an ALUA
 * state or a lost session. In the last case it first waits up to `replacement_s` for the session, which
 * reconnects in the background. A timeout escalates as in Linux: ABORT TASK, LOGICAL UNIT RESET, then a
 * new session. */
#ifndef QA_PATHS_H
#define QA_PATHS_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/queue.h>

enum {
	PORTALS_MAX = 16,
	UNITS_MAX = 256,
	OUTCOME_MAX = 64, /* bytes of an outcome in words */
};

/* All in seconds. */
struct limits {
	double replacement_s;      /* how long commands wait for a lost session */
	double give_up_s;          /* of a command until ABORT TASK */
	double abort_s, reset_s;   /* of ABORT TASK until LOGICAL UNIT RESET; of that until the session is dropped */
	double noop_s, noop_out_s; /* idle time before a NOP-Out, and that ping's timeout */
	double login_s;            /* of one attempt */
};
extern const struct limits limits_of_linux;

struct paths_target {
	const char *initiator, *target; /* iSCSI names */
	const char *portal[PORTALS_MAX];
	uint32_t portals;
	uint32_t lun[UNITS_MAX]; /* of each unit */
	uint32_t units;
	struct limits limits;
	bool every;   /* round-robin over all active paths, optimized or not */
	bool verbose; /* log path changes to stderr */
};

struct session;

/* One I/O request. The caller owns it, and must not change it before `done` is called. */
struct command {
	enum what { DO_READ, DO_WRITE, DO_FLUSH, DO_SWAP, DO_CAPACITY } what; /* DO_SWAP: COMPARE AND WRITE; `data` has the old blocks, then the new */
	uint32_t unit;
	uint64_t offset; /* bytes */
	uint32_t size;   /* bytes of `data` */
	uint8_t *data;
	bool fua;
	void (*done)(struct command *command);

	/* The result. */
	bool good;
	bool maybe_executed;     /* retried after an attempt with an unknown outcome */
	uint32_t portal; /* the portal that responded */
	char outcome[OUTCOME_MAX];

	/* Private to paths.c. */
	double since, not_before, held_until; /* first submission; earliest retry; end of the wait for `held_by` */
	struct session *held_by;
	TAILQ_ENTRY(command) waiting;
};

/* Logs in at all portals, and exits unless each LU is usable within `wait_s`. Unreachable portals are
 * retried in the background. */
void paths_open(const struct paths_target *target, double wait_s);

/* The size and the block size of an LU, in bytes. */
uint64_t paths_size(uint32_t unit);
uint32_t paths_block_size(uint32_t unit);

void paths_submit(struct command *command);

/* Waits up to `wait_ms` for events, and handles them. Returns whether `fd` (-1 for none) is readable. */
bool paths_turn(int wait_ms, int fd);

/* ', "retries": {outcome: n}, "portals": {...}, ...' */
void paths_print(void);

/* The number of responses to commands that task management had already aborted. */
uint64_t paths_late_answers(void);

/* Logs out. */
void paths_close(void);

#endif
