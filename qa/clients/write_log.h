/* The write log: a record of all writes, kept outside the gateway, against which a disk is verified.
 *
 * A client appends a record before it sends a write, and another when the write is acknowledged. Each block
 * carries a stamp with its write's sequence number. Replaying the log yields the sequence numbers that each
 * block may hold. A write with an unknown outcome is pending until a read resolves it. The findings are:
 *
 *   lost       an acknowledged block has no stamp of this run
 *   undone     the block is older than the last acknowledged or observed write
 *   late       a write landed after an earlier verification had found that it did not happen
 *   torn       the stamp's checksum does not match the content
 *   misplaced  the stamp belongs to another block or LU
 *
 * The log has one record on each line:
 *
 *   R <run> <blocks> <block size> <unit>[,<unit>...]   header; the LUs have equal, consecutive block ranges
 *   S <seq> <block> <count>   write submitted
 *   A <seq>                   write acknowledged
 *   E <seq> <outcome>         write failed, and stays pending
 *   F <id>, G <id>            flush submitted, flush acknowledged
 *   O <block> <seq>           observed by a read
 *   X                         connection lost
 *   M, V                      marks (see multipath.c) */
#ifndef QA_WRITE_LOG_H
#define QA_WRITE_LOG_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum {
	WRITE_LOG_UNITS_MAX = 256,
	WRITE_LOG_BLOCK_MAX = 4096, /* bytes that carry one stamp, at most */
	WRITE_LOG_COUNT_MAX = 96,   /* blocks of the longest write: with 4096 bytes 384 KiB, past FirstBurstLength, so that R2Ts are needed */
};

/* A write that may or may not be on the disk. */
struct pending_write {
	uint64_t sequence;
	uint64_t acknowledged_at; /* log position + 1; 0: not acknowledged */
	struct pending_write *next;  /* newer */
};

/* A block must hold `floor` or one of `pending` (oldest first). With a floor of 0, any content is valid. */
struct block_state {
	uint64_t floor;
	struct pending_write *pending;
	bool written;
	bool busy; /* a command of this process is in flight */
};

struct submission {
	uint32_t block;
	uint16_t count;
};

/* Block numbers run consecutively across all LUs. */
extern struct write_log {
	int fd;
	uint64_t run;
	uint32_t blocks;             /* of all units */
	uint32_t block_size;         /* bytes that carry one stamp */
	uint32_t units, unit_blocks; /* unit_blocks: of each */
	uint32_t unit[WRITE_LOG_UNITS_MAX];
	struct block_state *state;
	struct submission *submitted; /* by sequence; [0] unused */
	uint64_t sequence, capacity;  /* the last one in use */
	uint64_t position;            /* records so far */
	uint64_t *flush_at;           /* log position at which flush i was submitted */
	uint64_t flushes, flush_capacity;
	bool need_flush; /* a write is durable only after a later flush, not when it is acknowledged */
	uint64_t acknowledged;
} write_log;

/* The geometry of a new log. An existing log keeps its own. */
struct layout {
	uint32_t unit_blocks, block_size, units;
	const uint32_t *unit; /* the ID of each LU in its stamps */
};

/* Opens and replays the log, or creates it unless `layout` is NULL. Exits on failure. */
void write_log_open(const char *path, const struct layout *layout);

/* Appends a record and applies it. Record a command before sending it. */
void write_log_record(const char *format, ...) __attribute__((format(printf, 1, 2)));

/* Sets or clears the in-flight flag of a range. */
void write_log_set_busy(uint32_t block, uint32_t count, bool is);

/* Whether no block of a range is in flight. Commands never overlap, so that their order is known. */
bool write_log_is_idle(uint32_t block, uint32_t count);

/* Fills `at` with the stamped content of one block. */
void stamp_make(uint8_t *at, uint32_t block, uint64_t sequence, uint32_t writer);

enum verdict { INTACT, LOST, UNDONE, LATE, TORN, MISPLACED, VERDICTS };
extern const char *const verdict_name[VERDICTS];

/* Verifies a block, and reports and counts a finding. `*sequence` is that of its stamp, or 0 without one. */
enum verdict write_log_verify(uint32_t block, const uint8_t *content, uint64_t *sequence);

/* Verifies a block after all writes have ended. Returns whether its content resolved pending writes. */
bool write_log_resolve(uint32_t block, const uint8_t *content);

bool has_findings(void);

/* Prints the count of each finding as JSON members, after a comma. */
void print_findings(void);

/* Selects a block, and fills `content` with data that must cause the finding `kind`. */
uint32_t write_log_corrupt(const char *kind, uint64_t seed, uint8_t *content);

/* Fills `content` with a block's expected data. Exits if that is ambiguous. */
void write_log_expected(uint32_t block, uint8_t *content);

#endif
