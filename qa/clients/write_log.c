#include "write_log.h"
#include "common.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum {
	RECORD_MAX = 128, /* bytes of a record */
	PLANT_TRIES = 1000000,
	SHOWN_MAX = 20, /* findings that are printed in full */
};

#define MAGIC 0x4c55535354414d50ull /* "LUSSTAMP" */

struct stamp {
	uint64_t magic, run, sequence;
	uint32_t unit, block, writer;
	uint32_t crc; /* of the whole block with this field zero */
};

struct write_log write_log;

/* ---- the model, which replayed and new records both update ---- */

static void add_pending(uint32_t block, uint64_t sequence)
{
	struct pending_write *w = calloc(1, sizeof(*w)), **tail = &write_log.state[block].pending;

	if (w == NULL)
		die(EXIT_USAGE, "out of memory");
	w->sequence = sequence;
	while (*tail != NULL)
		tail = &(*tail)->next;
	*tail = w;
}

/* Marks `sequence` as durable, which rules out all older writes. */
static void mark_durable(uint32_t block, uint64_t sequence)
{
	struct block_state *s = &write_log.state[block];

	while (s->pending != NULL && s->pending->sequence <= sequence) {
		struct pending_write *w = s->pending;

		s->pending = w->next;
		free(w);
	}
	s->floor = sequence;
}

static void write_log_submitted(uint64_t sequence, uint32_t block, uint32_t count)
{
	if (sequence != write_log.sequence + 1 || count == 0 || count > WRITE_LOG_COUNT_MAX || block + count > write_log.blocks)
		die(EXIT_USAGE, "log: submission %" PRIu64 " of %u blocks at %u makes no sense", sequence, count, block);
	if (sequence >= write_log.capacity) {
		write_log.capacity = write_log.capacity == 0 ? 1 << 16 : write_log.capacity * 2;
		write_log.submitted = realloc(write_log.submitted, write_log.capacity * sizeof(*write_log.submitted));
		if (write_log.submitted == NULL)
			die(EXIT_USAGE, "out of memory");
	}
	write_log.sequence = sequence;
	write_log.submitted[sequence] = (struct submission){ .block = block, .count = (uint16_t)count };
	for (uint32_t b = block; b < block + count; b++) {
		write_log.state[b].written = true;
		add_pending(b, sequence);
	}
}

static const struct submission *submission(uint64_t sequence)
{
	if (sequence == 0 || sequence > write_log.sequence)
		die(EXIT_USAGE, "log: sequence %" PRIu64 " was never submitted", sequence);
	return &write_log.submitted[sequence];
}

static void write_log_acknowledged(uint64_t sequence)
{
	const struct submission *s = submission(sequence);

	write_log.acknowledged++;
	for (uint32_t b = s->block; b < s->block + s->count; b++) {
		if (!write_log.need_flush) {
			mark_durable(b, sequence);
			continue;
		}
		for (struct pending_write *w = write_log.state[b].pending; w != NULL; w = w->next)
			if (w->sequence == sequence)
				w->acknowledged_at = write_log.position + 1;
	}
}

static void write_log_flush_submitted(uint64_t id)
{
	if (id != write_log.flushes + 1)
		die(EXIT_USAGE, "log: flush %" PRIu64 " is out of order", id);
	if (id >= write_log.flush_capacity) {
		write_log.flush_capacity = write_log.flush_capacity == 0 ? 1024 : write_log.flush_capacity * 2;
		write_log.flush_at = realloc(write_log.flush_at, write_log.flush_capacity * sizeof(*write_log.flush_at));
		if (write_log.flush_at == NULL)
			die(EXIT_USAGE, "out of memory");
	}
	write_log.flushes = id;
	write_log.flush_at[id] = write_log.position;
}

static void write_log_flush_acknowledged(uint64_t id)
{
	if (id == 0 || id > write_log.flushes)
		die(EXIT_USAGE, "log: flush %" PRIu64 " was never submitted", id);
	if (!write_log.need_flush)
		return;
	for (uint32_t b = 0; b < write_log.blocks; b++) {
		uint64_t newest = 0;

		for (struct pending_write *w = write_log.state[b].pending; w != NULL; w = w->next)
			if (w->acknowledged_at != 0 && w->acknowledged_at <= write_log.flush_at[id])
				newest = w->sequence;
		if (newest != 0)
			mark_durable(b, newest);
	}
}

/* A read shows which write is on the disk, and that the other pending writes did not happen. */
static void write_log_observed(uint32_t block, uint64_t sequence)
{
	if (block >= write_log.blocks)
		die(EXIT_USAGE, "log: block %u is out of range", block);
	mark_durable(block, UINT64_MAX);
	write_log.state[block].floor = sequence;
}

static bool write_log_apply(const char *line)
{
	uint64_t a, b;
	uint32_t c;

	switch (line[0]) {
	case 'S':
		if (sscanf(line, "S %" SCNu64 " %" SCNu64 " %" SCNu32, &a, &b, &c) != 3)
			return false;
		write_log_submitted(a, (uint32_t)b, c);
		return true;
	case 'A':
		if (sscanf(line, "A %" SCNu64, &a) != 1)
			return false;
		write_log_acknowledged(a);
		return true;
	case 'F':
		if (sscanf(line, "F %" SCNu64, &a) != 1)
			return false;
		write_log_flush_submitted(a);
		return true;
	case 'G':
		if (sscanf(line, "G %" SCNu64, &a) != 1)
			return false;
		write_log_flush_acknowledged(a);
		return true;
	case 'O':
		if (sscanf(line, "O %" SCNu64 " %" SCNu64, &a, &b) != 2)
			return false;
		write_log_observed((uint32_t)a, b);
		return true;
	case 'E':
	case 'X':
	case 'M':
	case 'V':
		return true;
	default:
		return false;
	}
}

void write_log_record(const char *format, ...)
{
	char line[RECORD_MAX];
	va_list args;
	int size;

	va_start(args, format);
	size = vsnprintf(line, sizeof(line), format, args);
	va_end(args);
	if (size < 0 || size >= (int)sizeof(line) - 1)
		die(EXIT_USAGE, "a record of %d bytes", size);
	line[size] = '\n';
	if (write(write_log.fd, line, (size_t)size + 1) != size + 1)
		die(EXIT_USAGE, "cannot append to the log: %s", strerror(errno));
	line[size] = '\0';
	if (!write_log_apply(line))
		die(EXIT_USAGE, "bad record '%s'", line);
	write_log.position++;
}

static void write_header(const struct layout *layout)
{
	int random_fd = open("/dev/urandom", O_RDONLY);

	if (random_fd < 0 || read(random_fd, &write_log.run, sizeof(write_log.run)) != sizeof(write_log.run))
		die(EXIT_USAGE, "/dev/urandom: %s", strerror(errno));
	close(random_fd);
	write_log.unit_blocks = layout->unit_blocks;
	write_log.block_size = layout->block_size;
	write_log.units = layout->units;
	memcpy(write_log.unit, layout->unit, layout->units * sizeof(*write_log.unit));
	dprintf(write_log.fd, "R %016" PRIx64 " %u %u", write_log.run, write_log.unit_blocks * write_log.units, write_log.block_size);
	for (uint32_t u = 0; u < write_log.units; u++)
		dprintf(write_log.fd, "%c%u", u == 0 ? ' ' : ',', write_log.unit[u]);
	dprintf(write_log.fd, "\n");
}

static bool read_header(FILE *in)
{
	uint32_t blocks;
	int next = ',';

	if (fscanf(in, "R %" SCNx64 " %" SCNu32 " %" SCNu32, &write_log.run, &blocks, &write_log.block_size) != 3)
		return false;
	for (; next == ','; next = fgetc(in))
		if (write_log.units == WRITE_LOG_UNITS_MAX || fscanf(in, "%" SCNu32, &write_log.unit[write_log.units++]) != 1)
			return false;
	write_log.unit_blocks = blocks / write_log.units;
	return next == '\n' && blocks % write_log.units == 0;
}

void write_log_open(const char *path, const struct layout *layout)
{
	FILE *in = fopen(path, "r");
	char line[RECORD_MAX];

	if (in == NULL && (errno != ENOENT || layout == NULL))
		die(EXIT_USAGE, "%s: %s", path, strerror(errno));
	write_log.fd = open(path, O_WRONLY | O_CREAT | O_APPEND, 0644);
	if (write_log.fd < 0)
		die(EXIT_USAGE, "%s: %s", path, strerror(errno));
	if (in == NULL)
		write_header(layout);
	else if (!read_header(in) || write_log.block_size > WRITE_LOG_BLOCK_MAX || write_log.block_size < sizeof(struct stamp))
		die(EXIT_USAGE, "%s: not a log of this client", path);
	write_log.blocks = write_log.units * write_log.unit_blocks;
	write_log.state = calloc(write_log.blocks, sizeof(*write_log.state));
	if (write_log.state == NULL)
		die(EXIT_USAGE, "out of memory");
	if (in == NULL)
		return;
	while (fgets(line, sizeof(line), in) != NULL) {
		if (!write_log_apply(line))
			die(EXIT_USAGE, "%s: bad record '%s'", path, line);
		write_log.position++;
	}
	fclose(in);
}

void write_log_set_busy(uint32_t block, uint32_t count, bool is)
{
	for (uint32_t b = block; b < block + count; b++)
		write_log.state[b].busy = is;
}

bool write_log_is_idle(uint32_t block, uint32_t count)
{
	for (uint32_t b = block; b < block + count; b++)
		if (write_log.state[b].busy)
			return false;
	return true;
}

/* ---- stamps ---- */

void stamp_make(uint8_t *at, uint32_t block, uint64_t sequence, uint32_t writer)
{
	struct stamp stamp = {
		.magic = MAGIC,
		.run = write_log.run,
		.sequence = sequence,
		.unit = write_log.unit[block / write_log.unit_blocks],
		.block = block % write_log.unit_blocks,
		.writer = writer,
	};
	struct random filler;

	random_seed(&filler, write_log.run ^ sequence << 24 ^ block);
	for (size_t i = 0; i < write_log.block_size; i += sizeof(uint64_t)) {
		uint64_t word = random_next(&filler);

		memcpy(at + i, &word, sizeof(word));
	}
	memcpy(at, &stamp, sizeof(stamp));
	stamp.crc = crc32c(0, at, write_log.block_size);
	memcpy(at, &stamp, sizeof(stamp));
}

const char *const verdict_name[VERDICTS] = { "right", "lost", "undone", "late", "torn", "misplaced" };

static enum verdict classify(uint32_t block, const uint8_t *content, uint64_t *sequence)
{
	const struct block_state *s = &write_log.state[block];
	uint8_t copy[WRITE_LOG_BLOCK_MAX];
	struct stamp stamp;
	uint32_t crc;

	*sequence = 0;
	memcpy(&stamp, content, sizeof(stamp));
	if (stamp.magic != MAGIC || stamp.run != write_log.run)
		return s->floor == 0 ? INTACT : LOST;
	crc = stamp.crc;
	stamp.crc = 0;
	memcpy(copy, content, write_log.block_size);
	memcpy(copy, &stamp, sizeof(stamp));
	if (crc32c(0, copy, write_log.block_size) != crc)
		return TORN;
	if (stamp.unit != write_log.unit[block / write_log.unit_blocks] || stamp.block != block % write_log.unit_blocks)
		return MISPLACED;
	*sequence = stamp.sequence;
	if (stamp.sequence == s->floor)
		return INTACT;
	for (const struct pending_write *w = s->pending; w != NULL; w = w->next)
		if (w->sequence == stamp.sequence)
			return INTACT;
	return stamp.sequence < s->floor ? UNDONE : LATE;
}

static uint64_t findings[VERDICTS];

static void report(enum verdict verdict, uint32_t block, uint64_t sequence)
{
	uint64_t total = 0;

	findings[verdict]++;
	for (int v = LOST; v < VERDICTS; v++)
		total += findings[v];
	if (verdict == INTACT || total > SHOWN_MAX)
		return;
	fprintf(stderr, "unit %u block %u: %s: holds %" PRIu64 ", must hold %" PRIu64, write_log.unit[block / write_log.unit_blocks], block % write_log.unit_blocks,
		verdict_name[verdict], sequence, write_log.state[block].floor);
	for (const struct pending_write *w = write_log.state[block].pending; w != NULL; w = w->next)
		fprintf(stderr, " or %" PRIu64, w->sequence);
	fputc('\n', stderr);
}

enum verdict write_log_verify(uint32_t block, const uint8_t *content, uint64_t *sequence)
{
	enum verdict verdict = classify(block, content, sequence);

	report(verdict, block, *sequence);
	return verdict;
}

bool write_log_resolve(uint32_t block, const uint8_t *content)
{
	uint64_t sequence;

	if (write_log_verify(block, content, &sequence) != INTACT || write_log.state[block].pending == NULL)
		return false;
	write_log_record("O %u %" PRIu64, block, sequence);
	return true;
}

bool has_findings(void)
{
	for (int v = LOST; v < VERDICTS; v++)
		if (findings[v] != 0)
			return true;
	return false;
}

void print_findings(void)
{
	for (int v = LOST; v < VERDICTS; v++)
		printf(", \"%s\": %" PRIu64, verdict_name[v], findings[v]);
}

/* ---- corruption and repair, to test the verifier ---- */

/* Selects a written block without pending writes. `late` needs a newer sequence, and `undone` an older
 * one. */
static uint32_t victim(uint64_t seed, bool room_above, bool room_below)
{
	struct random r;

	random_seed(&r, seed);
	for (int try = 0; try < PLANT_TRIES; try++) {
		uint32_t block = (uint32_t)random_below(&r, write_log.blocks);
		const struct block_state *s = &write_log.state[block];

		if (s->floor != 0 && s->pending == NULL && (!room_above || s->floor < write_log.sequence) && (!room_below || s->floor > 1))
			return block;
	}
	die(EXIT_USAGE, "the log holds no block that could be made wrong in this way");
}

/* Another block, of another LU if possible. */
static uint32_t other_block(uint32_t block)
{
	return (block + (write_log.units > 1 ? write_log.unit_blocks : 1)) % write_log.blocks;
}

uint32_t write_log_corrupt(const char *kind, uint64_t seed, uint8_t *content)
{
	bool undone = strcmp(kind, "undone") == 0, late = strcmp(kind, "late") == 0;
	uint32_t block = victim(seed, late, undone);
	uint64_t floor = write_log.state[block].floor;
	size_t half = write_log.block_size / 2;

	if (undone) {
		stamp_make(content, block, floor - 1, 0);
	} else if (late) {
		stamp_make(content, block, floor + 1, 0);
	} else if (strcmp(kind, "torn") == 0) {
		uint8_t other[WRITE_LOG_BLOCK_MAX];

		stamp_make(content, block, floor, 0);
		stamp_make(other, block, floor + 1, 0);
		memcpy(content + half, other + half, half);
	} else if (strcmp(kind, "misplaced") == 0) {
		stamp_make(content, other_block(block), floor, 0);
	} else if (strcmp(kind, "lost") == 0) {
		memset(content, 0, write_log.block_size);
	} else {
		die(EXIT_USAGE, "cannot plant '%s': lost, undone, late, torn or misplaced", kind);
	}
	return block;
}

void write_log_expected(uint32_t block, uint8_t *content)
{
	if (block >= write_log.blocks || write_log.state[block].floor == 0 || write_log.state[block].pending != NULL)
		die(EXIT_USAGE, "block %u has no certain content", block);
	stamp_make(content, block, write_log.state[block].floor, 0);
}
