/* Verifies that acknowledged writes survive a failover.
 *
 *   multipath write PORTAL[,PORTAL...] IQN LUN[,LUN...] LOG [--writers N] [--seconds S] [--blocks N]
 *             [--block-size BYTES] [--largest N] [--pause S] [--seed N] [--swaps] [--doubled]
 *             [--every-path] [LIMITS]
 *   multipath check PORTAL[,PORTAL...] IQN LUN[,LUN...] LOG [LIMITS]
 *   multipath plant PORTAL[,PORTAL...] IQN LUN[,LUN...] LOG lost|undone|late|torn|misplaced [--seed N] [LIMITS]
 *   multipath mend  PORTAL[,PORTAL...] IQN LUN[,LUN...] LOG --block N [LIMITS]
 *
 * Like dm-multipath, the client retries the commands of a failed path on the best remaining one (paths.h).
 * GOOD on any path acknowledges a write. write_log.h describes LOG and the findings of `check`.
 *
 * `write` runs N writers for each LUN. Each has one command in flight, and waits for --pause before the
 * next: a write of 1 to 96 (or --largest) blocks, or occasionally a verifying read or SYNCHRONIZE CACHE.
 * It drains and exits after S seconds, on SIGTERM, or on the line `end` on stdin. `plant` corrupts one
 * block without logging the write, to test `check`. `mend` repairs that block.
 *
 * With --swaps, a COMPARE AND WRITE follows some single-block reads. A MISCOMPARE then means that it was
 * executed twice, unless the client retried it after an unknown outcome. --doubled sends the first one
 * twice, to test this detection. --every-path also uses active/non-optimized paths.
 *
 * The line `mark NAME` on stdin starts two measurements for each LUN: the time to the first GOOD on
 * another path, and the longest stall until the next mark. LOG gets `M <name>` at once, and `V <name>
 * <lun> <ms> <portal>` at each such GOOD.
 *
 * The last line of `write` is a report: {"writes", "acknowledged", ..., "errors", "unanswered", "lost",
 * ..., "retries": {outcome: n}, "stalls": {lun: ms}, "marks": {name: {lun: ms or null}}, "mark_stalls":
 * {name: {lun: ms}}}.
 *
 * LIMITS are timeouts in seconds. All defaults but the first are those of Linux:
 *   --patience 120           of a command on all paths; then the client exits with EXIT_LOST
 *   --give-up 30             of a command on one path; then ABORT TASK
 *   --abort-timeout 15       of ABORT TASK; then LOGICAL UNIT RESET
 *   --reset-timeout 30       of the reset; then the session is dropped
 *   --replacement-timeout 5  of a lost session; then its commands change paths (fast_io_fail_tmo)
 *   --noop 5                 of an idle session; then NOP-Out
 *   --noop-timeout 5         of the NOP-Out; then the session is dropped
 * --verbose logs path changes to stderr.
 *
 * EXIT_FOUND means a corrupt block, an error that is no path error, or a response to an aborted command. */
#include "common.h"
#include "paths.h"
#include "write_log.h"

#include <inttypes.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum {
	WRITERS_MAX = 128, /* of each LUN */
	SCAN_COUNT = 64,   /* blocks that `check` reads at once */
	SCAN_DEPTH = 8,
	READ_PERCENT = 10,
	FLUSH_EVERY = 200, /* writes between two SYNCHRONIZE CACHE, on average */
	MARKS_MAX = 1024,
	NAME_SIZE = 40, /* bytes of a mark's name */
	LINE_SIZE = 128,
	SHOWN_MAX = 20, /* errors that are printed in full */
};

#define WAIT_S 60.0 /* timeout for all LUNs to become ready at the start */
#define INITIATOR "iqn.2026-11.io.lus.qa:multipath"
#define NO_PORTAL UINT32_MAX

static struct options {
	uint64_t writers, seconds, blocks, block_size, largest, seed, block, patience;
	double pause;
	bool swaps, doubled;
	const char *kind;
	struct paths_target target;
} options = { .writers = 4, .seconds = 3600, .blocks = 4096, .block_size = 4096, .largest = WRITE_LOG_COUNT_MAX, .seed = 1, .block = UINT64_MAX, .patience = 120 };

static volatile sig_atomic_t stop_requested;

static void on_sigterm(int signal_number)
{
	(void)signal_number;
	stop_requested = 1;
}

/* ---- stall measurement ---- */

static struct disk {
	uint32_t waiting;  /* commands */
	double stalled_since; /* the last GOOD, or the first submission after an idle period */
	double longest;    /* seconds */
	uint32_t portal;   /* of the last GOOD */
} disk[UNITS_MAX];

static struct mark {
	char name[NAME_SIZE];
	double at;
	struct {
		uint32_t before; /* the portal of the last GOOD before it */
		double other;    /* seconds until the first GOOD by another; < 0: none yet */
		double longest;
	} of[UNITS_MAX];
} *marks[MARKS_MAX];
static size_t mark_count;

static void record_stall(uint32_t unit, double now)
{
	struct mark *mark = mark_count == 0 ? NULL : marks[mark_count - 1];
	double since = disk[unit].stalled_since;

	if (now - since > disk[unit].longest)
		disk[unit].longest = now - since;
	if (mark == NULL)
		return;
	if (since < mark->at)
		since = mark->at;
	if (now - since > mark->of[unit].longest)
		mark->of[unit].longest = now - since;
}

static void record_good(uint32_t unit, uint32_t portal)
{
	double now = now_s();

	record_stall(unit, now);
	disk[unit].stalled_since = now;
	disk[unit].portal = portal;
	for (size_t m = 0; m < mark_count; m++) {
		struct mark *mark = marks[m];

		if (mark->of[unit].other >= 0 || mark->of[unit].before == NO_PORTAL || mark->of[unit].before == portal)
			continue;
		mark->of[unit].other = now - mark->at;
		write_log_record("V %s %u %.0f %s", mark->name, options.target.lun[unit], mark->of[unit].other * 1000, options.target.portal[portal]);
	}
}

static void mark_now(const char *name)
{
	double now = now_s();
	struct mark *mark = calloc(1, sizeof(*mark));

	if (mark == NULL || mark_count == MARKS_MAX)
		die(EXIT_USAGE, "too many marks");
	snprintf(mark->name, sizeof(mark->name), "%s", name);
	mark->at = now;
	for (uint32_t u = 0; u < options.target.units; u++) {
		if (disk[u].waiting > 0)
			record_stall(u, now);
		mark->of[u].before = disk[u].portal;
		mark->of[u].other = -1;
	}
	marks[mark_count++] = mark;
	write_log_record("M %s", mark->name);
}

/* Processes the available lines of stdin. Returns false at EOF. */
static bool read_marks(void)
{
	static char line[LINE_SIZE];
	static size_t size;
	ssize_t got = read(STDIN_FILENO, line + size, sizeof(line) - 1 - size);
	char *end, name[NAME_SIZE];

	if (got <= 0)
		return false;
	size += (size_t)got;
	line[size] = '\0';
	while ((end = strchr(line, '\n')) != NULL) {
		*end = '\0';
		if (strcmp(line, "end") == 0)
			stop_requested = 1;
		else if (sscanf(line, "mark %39s", name) == 1)
			mark_now(name);
		else
			die(EXIT_USAGE, "stdin: '%s' is not 'mark NAME', nor 'end'", line);
		size -= (size_t)(end + 1 - line);
		memmove(line, end + 1, size + 1);
	}
	if (size == sizeof(line) - 1)
		die(EXIT_USAGE, "stdin: a line of more than %zu bytes", size);
	return true;
}

static void print_ms(double seconds)
{
	if (seconds < 0)
		printf("null");
	else
		printf("%.0f", seconds * 1000);
}

static void print_times(void)
{
	printf(", \"stalls\": {");
	for (uint32_t u = 0; u < options.target.units; u++)
		printf("%s\"%u\": %.0f", u == 0 ? "" : ", ", options.target.lun[u], disk[u].longest * 1000);
	for (int stalls = 0; stalls < 2; stalls++) {
		printf("}, \"%s\": {", stalls ? "mark_stalls" : "marks");
		for (size_t m = 0; m < mark_count; m++) {
			printf("%s\"%s\": {", m == 0 ? "" : ", ", marks[m]->name);
			for (uint32_t u = 0; u < options.target.units; u++) {
				printf("%s\"%u\": ", u == 0 ? "" : ", ", options.target.lun[u]);
				print_ms(stalls ? marks[m]->of[u].longest : marks[m]->of[u].other);
			}
			printf("}");
		}
	}
	printf("}");
}

/* ---- write ---- */

struct writer {
	struct command command; /* first, so that its callback finds the writer */
	uint32_t number, unit;
	uint64_t sequence;
	uint32_t block, count; /* through all units */
	bool busy;
	double not_before;
	uint8_t *data;
};

static struct {
	struct writer *writer;
	uint32_t writers, in_flight;
	uint64_t writes, reads, flushes, swaps, acknowledged, doubled, errors;
} work;

static void failed(const struct writer *w)
{
	static const char *const names[] = { [DO_READ] = "read", [DO_WRITE] = "write", [DO_FLUSH] = "flush", [DO_SWAP] = "compare and write" };

	if (++work.errors > SHOWN_MAX)
		return;
	fprintf(stderr, "%s of LUN %u at block %u by %s: %s\n", names[w->command.what], options.target.lun[w->unit], w->block,
		options.target.portal[w->command.portal], w->command.outcome);
}

static void done(struct command *command);

/* Fills `data` with new stamps for the writer's blocks, and logs the submission. */
static void stamp(struct writer *w, uint8_t *data)
{
	w->sequence = write_log.sequence + 1;
	for (uint32_t i = 0; i < w->count; i++)
		stamp_make(data + (size_t)i * write_log.block_size, w->block + i, w->sequence, w->number);
	write_log_record("S %" PRIu64 " %u %u", w->sequence, w->block, w->count);
	work.writes++;
}

/* Follows a read with COMPARE AND WRITE if possible, and returns whether it did. The block stays busy. */
static bool swap(struct writer *w)
{
	const struct block_state *s = &write_log.state[w->block];

	if (!options.swaps || w->count != 1 || s->floor == 0 || s->pending != NULL)
		return false;
	w->command.what = DO_SWAP;
	w->command.size = 2 * write_log.block_size;
	stamp(w, w->data + write_log.block_size);
	work.swaps++;
	paths_submit(&w->command);
	return true;
}

/* The block has no other writer, so a MISCOMPARE means that the new data was already written. */
static bool was_executed_twice(const struct writer *w)
{
	return w->command.what == DO_SWAP && strncmp(w->command.outcome, "0e/", 3) == 0;
}

static void done(struct command *command)
{
	struct writer *w = (struct writer *)command;
	bool right = true;

	if (command->good) {
		record_good(w->unit, command->portal);
		if (command->what == DO_WRITE || command->what == DO_SWAP) {
			write_log_record("A %" PRIu64, w->sequence);
			work.acknowledged++;
		}
		if (command->what == DO_SWAP && options.doubled) {
			options.doubled = false;
			paths_submit(command);
			return;
		}
		for (uint32_t i = 0; command->what == DO_READ && i < w->count; i++) {
			uint64_t sequence;

			right = write_log_verify(w->block + i, w->data + (size_t)i * write_log.block_size, &sequence) == INTACT && right;
		}
		if (command->what == DO_READ && right && swap(w))
			return;
	} else {
		if (command->what == DO_WRITE || command->what == DO_SWAP)
			write_log_record("E %" PRIu64 " %s", w->sequence, command->outcome);
		if (!was_executed_twice(w))
			failed(w);
		else if (!command->maybe_executed && ++work.doubled)
			fprintf(stderr, "compare and write of LUN %u at block %u by %s was carried out twice\n", options.target.lun[w->unit], w->block,
				options.target.portal[command->portal]);
	}
	write_log_set_busy(w->block, w->count, false);
	w->busy = false;
	w->not_before = now_s() + options.pause;
	disk[w->unit].waiting--;
	work.in_flight--;
}

/* A range of `count` blocks of a unit that is idle. */
static bool pick(struct random *r, uint32_t unit, uint32_t count, uint32_t *block)
{
	for (int try = 0; try < 64; try++) {
		*block = unit * write_log.unit_blocks + (uint32_t)random_below(r, write_log.unit_blocks - count + 1);
		if (write_log_is_idle(*block, count))
			return true;
	}
	return false;
}

static void submit(struct writer *w, struct random *r)
{
	uint64_t roll = random_below(r, 100 * FLUSH_EVERY), shape = random_below(r, 100);

	w->count = shape < 80 ? 1 : shape < 98 ? 1 + (uint32_t)random_below(r, 16) : 65 + (uint32_t)random_below(r, WRITE_LOG_COUNT_MAX - 64);
	if (w->count > options.largest)
		w->count = (uint32_t)options.largest;
	if (roll < 100)
		w->count = 0;
	else if (!pick(r, w->unit, w->count, &w->block))
		return;
	w->command = (struct command){
		.what = roll < 100 ? DO_FLUSH : roll % 100 < READ_PERCENT ? DO_READ : DO_WRITE,
		.unit = w->unit,
		.offset = (uint64_t)(w->block % write_log.unit_blocks) * write_log.block_size,
		.size = w->count * write_log.block_size,
		.data = w->data,
		.fua = random_below(r, 8) == 0,
		.done = done,
	};
	write_log_set_busy(w->block, w->count, true);
	if (w->command.what == DO_WRITE) {
		stamp(w, w->data);
	} else if (w->command.what == DO_READ) {
		work.reads++;
	} else {
		work.flushes++;
	}
	if (disk[w->unit].waiting++ == 0)
		disk[w->unit].stalled_since = now_s();
	w->busy = true;
	work.in_flight++;
	paths_submit(&w->command);
}

/* Whether a command has exceeded --patience. */
static bool has_timed_out(void)
{
	double limit = now_s() - (double)options.patience;

	for (uint32_t i = 0; i < work.writers; i++)
		if (work.writer[i].busy && work.writer[i].command.since < limit)
			return true;
	return false;
}

static void make_writers(void)
{
	work.writers = (uint32_t)options.writers * options.target.units;
	work.writer = calloc(work.writers, sizeof(*work.writer));
	if (work.writer == NULL)
		die(EXIT_USAGE, "out of memory");
	for (uint32_t i = 0; i < work.writers; i++) {
		work.writer[i].number = i;
		work.writer[i].unit = i % options.target.units;
		work.writer[i].data = malloc((size_t)WRITE_LOG_COUNT_MAX * write_log.block_size);
		if (work.writer[i].data == NULL)
			die(EXIT_USAGE, "out of memory");
	}
	for (uint32_t u = 0; u < options.target.units; u++)
		disk[u].portal = NO_PORTAL;
}

static int report_writes(void)
{
	printf("{\"writes\": %" PRIu64 ", \"acknowledged\": %" PRIu64 ", \"reads\": %" PRIu64 ", \"flushes\": %" PRIu64 ", \"swaps\": %" PRIu64, work.writes,
	       work.acknowledged, work.reads, work.flushes, work.swaps);
	printf(", \"doubled\": %" PRIu64 ", \"errors\": %" PRIu64 ", \"unanswered\": %u", work.doubled, work.errors, work.in_flight);
	print_findings();
	paths_print();
	print_times();
	printf("}\n");
	if (has_findings() || work.errors != 0 || work.doubled != 0 || paths_late_answers() != 0)
		return EXIT_FOUND;
	return work.in_flight != 0 ? EXIT_LOST : EXIT_FINE;
}

static int command_write(void)
{
	double end = now_s() + (double)options.seconds;
	int marks_fd = STDIN_FILENO;
	struct random r;

	random_seed(&r, options.seed ^ write_log.sequence);
	signal(SIGTERM, on_sigterm);
	make_writers();
	printf("writing\n");
	fflush(stdout);
	for (;;) {
		double now = now_s();
		bool more = now < end && !stop_requested;

		for (uint32_t i = 0; more && i < work.writers; i++)
			if (!work.writer[i].busy && now >= work.writer[i].not_before)
				submit(&work.writer[i], &r);
		if ((!more && work.in_flight == 0) || has_timed_out())
			break;
		if (paths_turn(100, marks_fd) && !read_marks())
			marks_fd = -1;
	}
	for (uint32_t u = 0; u < options.target.units; u++)
		if (disk[u].waiting > 0)
			record_stall(u, now_s());
	paths_close();
	return report_writes();
}

/* ---- check, plant, mend ---- */

static struct {
	uint32_t in_flight;
	uint64_t seen, decided;
} scan;

struct scan_read {
	struct command command; /* first, so that its callback finds it */
	uint32_t block, count;
	uint8_t data[SCAN_COUNT * WRITE_LOG_BLOCK_MAX];
};

static void scanned(struct command *command)
{
	struct scan_read *read = (struct scan_read *)command;

	if (!command->good)
		die(EXIT_USAGE, "cannot read block %u: %s", read->block, command->outcome);
	for (uint32_t i = 0; i < read->count; i++) {
		if (!write_log.state[read->block + i].written)
			continue;
		scan.seen++;
		if (write_log_resolve(read->block + i, read->data + (size_t)i * write_log.block_size))
			scan.decided++;
	}
	scan.in_flight--;
	free(read);
}

static void scan_from(uint32_t block)
{
	uint32_t left = write_log.unit_blocks - block % write_log.unit_blocks;
	struct scan_read *read = malloc(sizeof(*read));

	if (read == NULL)
		die(EXIT_USAGE, "out of memory");
	read->block = block;
	read->count = left < SCAN_COUNT ? left : SCAN_COUNT;
	read->command = (struct command){
		.what = DO_READ,
		.unit = block / write_log.unit_blocks,
		.offset = (uint64_t)(block % write_log.unit_blocks) * write_log.block_size,
		.size = read->count * write_log.block_size,
		.data = read->data,
		.done = scanned,
	};
	scan.in_flight++;
	paths_submit(&read->command);
}

static int command_check(void)
{
	double progress = now_s();
	uint32_t block = 0, in_flight = 0;

	while (block < write_log.blocks || scan.in_flight > 0) {
		while (block < write_log.blocks && scan.in_flight < SCAN_DEPTH) {
			uint32_t left = write_log.unit_blocks - block % write_log.unit_blocks;

			scan_from(block);
			block += left < SCAN_COUNT ? left : SCAN_COUNT;
		}
		in_flight = scan.in_flight;
		paths_turn(100, -1);
		if (scan.in_flight < in_flight)
			progress = now_s();
		else if (now_s() - progress > (double)options.patience)
			die(EXIT_LOST, "no answer by any path for %" PRIu64 " s", options.patience);
	}
	printf("{\"submitted\": %" PRIu64 ", \"acknowledged\": %" PRIu64 ", \"checked_blocks\": %" PRIu64 ", \"decided_blocks\": %" PRIu64, write_log.sequence,
	       write_log.acknowledged, scan.seen, scan.decided);
	print_findings();
	paths_close();
	paths_print();
	printf("}\n");
	return has_findings() ? EXIT_FOUND : EXIT_FINE;
}

static bool written;

static void block_written(struct command *command)
{
	if (!command->good)
		die(EXIT_USAGE, "cannot write: %s", command->outcome);
	written = true;
}

static void write_block(uint32_t block, uint8_t *content)
{
	struct command command = {
		.what = DO_WRITE,
		.unit = block / write_log.unit_blocks,
		.offset = (uint64_t)(block % write_log.unit_blocks) * write_log.block_size,
		.size = write_log.block_size,
		.data = content,
		.done = block_written,
	};
	double begun = now_s();

	paths_submit(&command);
	while (!written) {
		paths_turn(100, -1);
		if (now_s() - begun > (double)options.patience)
			die(EXIT_LOST, "no answer by any path for %" PRIu64 " s", options.patience);
	}
	paths_close();
}

static int command_plant(void)
{
	uint8_t content[WRITE_LOG_BLOCK_MAX];
	uint32_t block = write_log_corrupt(options.kind, options.seed, content);

	write_block(block, content);
	printf("%u\n", block);
	return EXIT_FINE;
}

static int command_mend(void)
{
	uint8_t content[WRITE_LOG_BLOCK_MAX];
	uint32_t block = options.block > UINT32_MAX ? UINT32_MAX : (uint32_t)options.block;

	write_log_expected(block, content);
	write_block(block, content);
	return EXIT_FINE;
}

/* ---- the command line ---- */

static void usage(void)
{
	die(EXIT_USAGE, "usage: multipath write|check|plant|mend PORTAL[,PORTAL...] IQN LUN[,LUN...] LOG [KIND] [--writers N] [--seconds S] [--blocks N]\n"
			"           [--block-size BYTES] [--largest N] [--pause S] [--seed N] [--block N] [--swaps] [--doubled] [--every-path]\n"
			"           [--patience S] [--give-up S] [--abort-timeout S] [--reset-timeout S] [--replacement-timeout S] [--noop S] [--noop-timeout S] [--verbose]\n"
			"       KIND, for plant: lost, undone, late, torn, misplaced");
}

static void parse_portals(char *list)
{
	struct paths_target *target = &options.target;

	for (char *word = strtok(list, ","); word != NULL; word = strtok(NULL, ",")) {
		if (target->portals == PORTALS_MAX)
			die(EXIT_USAGE, "more than %d portals", PORTALS_MAX);
		target->portal[target->portals++] = word;
	}
}

static void parse_luns(char *list)
{
	struct paths_target *target = &options.target;

	for (char *word = strtok(list, ","); word != NULL; word = strtok(NULL, ",")) {
		if (target->units == UNITS_MAX || target->units == WRITE_LOG_UNITS_MAX)
			die(EXIT_USAGE, "more than %d LUNs", UNITS_MAX);
		target->lun[target->units++] = (uint32_t)number(word, "LUN");
	}
}

static double seconds(const char *text, const char *what)
{
	char *end;
	double value = strtod(text, &end);

	if (end == text || *end != '\0' || !(value >= 0 && value < 1e9))
		die(EXIT_USAGE, "%s: '%s' is no number of seconds", what, text);
	return value;
}

static bool parse_option(const char *name, const char *value)
{
	struct limits *limits = &options.target.limits;
	const struct {
		const char *name;
		uint64_t *count;
		double *seconds;
	} known[] = {
		{ "--writers", &options.writers, NULL },
		{ "--seconds", &options.seconds, NULL },
		{ "--blocks", &options.blocks, NULL },
		{ "--block-size", &options.block_size, NULL },
		{ "--largest", &options.largest, NULL },
		{ "--pause", NULL, &options.pause },
		{ "--seed", &options.seed, NULL },
		{ "--block", &options.block, NULL },
		{ "--patience", &options.patience, NULL },
		{ "--give-up", NULL, &limits->give_up_s },
		{ "--abort-timeout", NULL, &limits->abort_s },
		{ "--reset-timeout", NULL, &limits->reset_s },
		{ "--replacement-timeout", NULL, &limits->replacement_s },
		{ "--noop", NULL, &limits->noop_s },
		{ "--noop-timeout", NULL, &limits->noop_out_s },
	};

	for (size_t i = 0; i < sizeof(known) / sizeof(known[0]); i++) {
		if (value == NULL || strcmp(name, known[i].name) != 0)
			continue;
		if (known[i].count != NULL)
			*known[i].count = number(value, name);
		else
			*known[i].seconds = seconds(value, name);
		return true;
	}
	return false;
}

static void parse(int argc, char **argv)
{
	int i = 6;

	if (argc < i)
		usage();
	options.target.initiator = INITIATOR;
	options.target.target = argv[3];
	options.target.limits = limits_of_linux;
	parse_portals(argv[2]);
	parse_luns(argv[4]);
	if (strcmp(argv[1], "plant") == 0) {
		if (argc <= i)
			usage();
		options.kind = argv[i++];
	}
	while (i < argc) {
		if (strcmp(argv[i], "--verbose") == 0) {
			options.target.verbose = true;
			i++;
		} else if (strcmp(argv[i], "--every-path") == 0) {
			options.target.every = true;
			i++;
		} else if (strcmp(argv[i], "--swaps") == 0) {
			options.swaps = true;
			i++;
		} else if (strcmp(argv[i], "--doubled") == 0) {
			options.doubled = true;
			i++;
		} else if (parse_option(argv[i], argv[i + 1])) {
			i += 2;
		} else {
			usage();
		}
	}
	if (options.writers == 0 || options.writers > WRITERS_MAX || options.blocks < 2 * WRITE_LOG_COUNT_MAX || options.largest == 0 ||
	    options.blocks * options.target.units > UINT32_MAX || options.block_size > WRITE_LOG_BLOCK_MAX || options.block_size % 512 != 0 || options.block_size == 0)
		die(EXIT_USAGE, "--writers is 1 to %d, --blocks at least %d, --largest at least 1, --block-size a multiple of 512, at most %d", WRITERS_MAX, 2 * WRITE_LOG_COUNT_MAX, WRITE_LOG_BLOCK_MAX);
	if (options.target.portals == 0 || options.target.units == 0)
		usage();
}

/* Checks that the log is for the given LUNs, and that they are large enough. */
static void check_geometry(const char *log)
{
	bool same = write_log.units == options.target.units;

	for (uint32_t u = 0; same && u < write_log.units; u++)
		same = write_log.unit[u] == options.target.lun[u];
	if (!same)
		die(EXIT_USAGE, "%s is the log of other LUNs", log);
	for (uint32_t u = 0; u < write_log.units; u++)
		if (write_log.block_size % paths_block_size(u) != 0 || paths_size(u) < (uint64_t)write_log.unit_blocks * write_log.block_size)
			die(EXIT_USAGE, "LUN %u (%" PRIu64 " bytes in blocks of %u) is too small for %u blocks of %u", options.target.lun[u], paths_size(u),
			    paths_block_size(u), write_log.unit_blocks, write_log.block_size);
}

int main(int argc, char **argv)
{
	static const struct {
		const char *name;
		int (*run)(void);
	} commands[] = { { "write", command_write }, { "check", command_check }, { "plant", command_plant }, { "mend", command_mend } };
	struct layout layout;

	parse(argc, argv);
	layout = (struct layout){
		.unit_blocks = (uint32_t)options.blocks, .block_size = (uint32_t)options.block_size, .units = options.target.units, .unit = options.target.lun,
	};
	for (size_t i = 0; i < sizeof(commands) / sizeof(commands[0]); i++) {
		if (strcmp(argv[1], commands[i].name) != 0)
			continue;
		write_log_open(argv[5], i == 0 ? &layout : NULL);
		paths_open(&options.target, WAIT_S);
		check_geometry(argv[5]);
		return commands[i].run();
	}
	usage();
	return EXIT_USAGE;
}
