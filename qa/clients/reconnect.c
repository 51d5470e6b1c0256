/* A host with one path, which repeats its writes as soon as it has reconnected, and then overwrites them.
 *
 *   reconnect PORTAL IQN LUN LOG BLOCKS FIRST same-isid|new-isid
 *
 * LOG (see write_log.h) covers BLOCKS blocks of 4 KiB. One run uses two ranges of 8 blocks, from block FIRST on. `stale check` and `stale image` compare the disk with LOG.
 *
 * The client reads commands from stdin, and prints the first word of each when it has carried it out. It prints `ready` after the login.
 *   warm           writes both ranges several times, and waits for GOOD
 *   write          sends a write to the next range, and waits until TCP has delivered it
 *   switch PORTAL  closes the connection, and reconnects to another portal
 *   end            prints the report and exits
 *
 * When the connection ends, the client logs in again without a delay. It repeats each unanswered write, writes newer data to the same blocks, and prints `newer`.
 * The report is {"repeated", "reconnect_ms", "newer_ms"}; the times count from the first `write`. */
#include "write_log.h"
#include "common.h"

#include <inttypes.h>
#include <linux/sockios.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <unistd.h>

enum {
	BLOCK = 4096,
	RANGE_BLOCKS = 8,
	RANGES = 2,
	WARM_PASSES = 4,
	TEXT_SIZE = 512,
	TURN_MS = 5,
	TIMEOUT_S = 5, /* of a login, and of each command after the reconnect */
};

#define RETRY_S 60.0
#define RETRY_PAUSE_S 0.02
#define CONNECT_S 0.1 /* TCP would wait a second before it repeats a SYN that went to the old holder */
#define DELIVERY_S 1.0
#define PING_S 1.0
#define READ_S 0.05
#define INITIATOR "iqn.2026-11.io.lus.qa:reconnect"

static struct range {
	uint64_t sequence; /* of the last write */
	bool acknowledged;
	uint8_t data[RANGE_BLOCKS * BLOCK];
} ranges[RANGES];

static struct {
	char portal[TEXT_SIZE];
	const char *iqn;
	uint32_t lun, first, isid;
	bool changes_isid;
	struct unit unit;
	uint32_t sent, repeated; /* ranges */
	bool lost, finished;
	double sent_at, reconnected_at, newer_at;
} host;

static void mark(const char *name)
{
	puts(name);
	fflush(stdout);
}

static void log_in(void)
{
	char url[2 * TEXT_SIZE], reason[TEXT_SIZE];
	struct target target = { .url = url, .initiator = INITIATOR, .retry_s = RETRY_S, .timeout_s = TIMEOUT_S, .isid = host.isid, .connect_s = CONNECT_S };

	snprintf(url, sizeof(url), "iscsi://%s/%s/%u", host.portal, host.iqn, host.lun);
	host.unit.iscsi = session_open(&target, &host.unit.lun, reason, sizeof(reason));
	if (host.unit.iscsi == NULL)
		die(EXIT_LOST, "cannot log in to %s within %.0f s: %s", url, RETRY_S, reason);
}

/* Closes the connection without a logout, and opens a new session. */
static void reconnect(void)
{
	iscsi_destroy_context(host.unit.iscsi);
	host.isid += host.changes_isid;
	log_in();
}

static uint32_t first_block(const struct range *range)
{
	return host.first + (uint32_t)(range - ranges) * RANGE_BLOCKS;
}

static uint64_t lba(const struct range *range)
{
	return (uint64_t)first_block(range) * (BLOCK / host.unit.block_size);
}

/* Fills a range with new data, and records the write. */
static void prepare(struct range *range)
{
	range->sequence = write_log.sequence + 1;
	range->acknowledged = false;
	for (uint32_t i = 0; i < RANGE_BLOCKS; i++)
		stamp_make(range->data + i * BLOCK, first_block(range) + i, range->sequence, 0);
	write_log_record("S %" PRIu64 " %u %u", range->sequence, first_block(range), RANGE_BLOCKS);
}

static void acknowledge(struct range *range)
{
	range->acknowledged = true;
	write_log_record("A %" PRIu64, range->sequence);
}

static bool is_unanswered(int status)
{
	return status == (int)SCSI_STATUS_CANCELLED || status == (int)SCSI_STATUS_ERROR || status == (int)SCSI_STATUS_TIMEOUT;
}

/* Repeats a command until its status is GOOD: the write of a range, or READ CAPACITY if `range` is NULL. */
static struct scsi_task *until_good(struct range *range)
{
	double deadline = now_s() + RETRY_S;

	for (;;) {
		struct iscsi_context *iscsi = host.unit.iscsi;
		struct scsi_task *task = range == NULL ? iscsi_readcapacity16_sync(iscsi, host.unit.lun) :
							 iscsi_write16_sync(iscsi, host.unit.lun, lba(range), range->data, sizeof(range->data), (int)host.unit.block_size, 0, 0, 0, 0, 0);
		char how[64];

		if (task != NULL && task->status == SCSI_STATUS_GOOD)
			return task;
		if (now_s() >= deadline)
			die(EXIT_LOST, "no GOOD from %s within %.0f s: %s", host.portal, RETRY_S, task == NULL ? "no answer" : outcome(task, how, sizeof(how)));
		if (task == NULL || is_unanswered(task->status)) {
			/* The task is not freed, because libiscsi may still refer to it. */
			reconnect();
			continue;
		}
		if (task->sense.key != SCSI_SENSE_UNIT_ATTENTION)
			sleep_s(RETRY_PAUSE_S);
		scsi_free_scsi_task(task);
	}
}

static void write_and_wait(struct range *range)
{
	scsi_free_scsi_task(until_good(range));
	acknowledge(range);
}

static void read_block_size(void)
{
	struct scsi_task *task = until_good(NULL);
	const struct scsi_readcapacity16 *capacity = scsi_datain_unmarshall(task);

	if (capacity == NULL || capacity->block_length == 0 || BLOCK % capacity->block_length != 0)
		die(EXIT_USAGE, "the disk's block size does not divide %d", BLOCK);
	host.unit.block_size = capacity->block_length;
	scsi_free_scsi_task(task);
}

static void recover(void)
{
	if (host.sent == 0)
		die(EXIT_LOST, "the connection to %s ended before the first write", host.portal);
	reconnect();
	host.reconnected_at = now_s();
	for (struct range *range = ranges; range < ranges + host.sent; range++) {
		if (!range->acknowledged) {
			host.repeated++;
			write_and_wait(range);
		}
		prepare(range);
		write_and_wait(range);
	}
	host.newer_at = now_s();
	host.finished = true;
	mark("newer");
}

/* A write with any status but GOOD is repeated after the reconnect. */
static void on_status(struct iscsi_context *iscsi, int status, void *task, void *range)
{
	(void)iscsi;
	if (is_unanswered(status)) {
		host.lost = true;
		return;
	}
	if (status == SCSI_STATUS_GOOD)
		acknowledge(range);
	scsi_free_scsi_task(task);
}

static void on_pong(struct iscsi_context *iscsi, int status, void *data, void *unused)
{
	(void)iscsi, (void)status, (void)data, (void)unused;
}

static void on_read(struct iscsi_context *iscsi, int status, void *task, void *unused)
{
	(void)iscsi, (void)unused;
	if (!is_unanswered(status))
		scsi_free_scsi_task(task);
}

/* Returns the time until the next call. Before the first write, reads keep the link to the owner busy, so that its silence starts only when the test stalls it.
 * Afterwards, pings find out whether the connection still exists. */
static double keep_alive(void)
{
	if (host.sent > 0) {
		iscsi_nop_out_async(host.unit.iscsi, on_pong, NULL, 0, NULL);
		return PING_S;
	}
	iscsi_read16_task(host.unit.iscsi, host.unit.lun, lba(ranges), BLOCK, (int)host.unit.block_size, 0, 0, 0, 0, 0, on_read, NULL);
	return READ_S;
}

/* Services the connection for one turn. Without automatic reconnection, libiscsi does not report that a connection has ended. */
static void service(void)
{
	struct iscsi_context *iscsi = host.unit.iscsi;
	struct pollfd socket = { .fd = iscsi_get_fd(iscsi), .events = (short)iscsi_which_events(iscsi) };
	char byte;

	if (poll(&socket, 1, TURN_MS) < 0)
		die(EXIT_USAGE, "poll");
	if ((socket.revents & (POLLIN | POLLHUP | POLLERR)) && recv(socket.fd, &byte, 1, MSG_PEEK | MSG_DONTWAIT) <= 0)
		host.lost = true;
	else if (iscsi_service(iscsi, socket.revents) != 0 || !iscsi_is_logged_in(iscsi))
		host.lost = true;
}

static bool is_delivered(void)
{
	int unacknowledged = 0;

	return !(iscsi_which_events(host.unit.iscsi) & POLLOUT) && ioctl(iscsi_get_fd(host.unit.iscsi), SIOCOUTQ, &unacknowledged) == 0 && unacknowledged == 0;
}

static void send_write(void)
{
	double deadline = now_s() + DELIVERY_S;
	struct range *range = &ranges[host.sent];

	if (host.sent == RANGES || host.finished)
		die(EXIT_USAGE, "a run has at most %d writes, and none after the reconnect", RANGES);
	if (host.sent++ == 0)
		host.sent_at = now_s();
	prepare(range);
	if (iscsi_write16_task(host.unit.iscsi, host.unit.lun, lba(range), range->data, sizeof(range->data), (int)host.unit.block_size, 0, 0, 0, 0, 0, on_status, range) == NULL)
		host.lost = true;
	while (!host.lost && !is_delivered() && now_s() < deadline)
		service();
}

/* Carries out one line of stdin. Returns false at the end. */
static bool execute_line(void)
{
	char line[TEXT_SIZE];

	if (fgets(line, sizeof(line), stdin) == NULL || strcmp(line, "end\n") == 0)
		return false;
	if (strcmp(line, "warm\n") == 0) {
		for (int i = 0; i < WARM_PASSES * RANGES; i++) {
			prepare(&ranges[i % RANGES]);
			write_and_wait(&ranges[i % RANGES]);
		}
	} else if (strcmp(line, "write\n") == 0) {
		send_write();
	} else if (sscanf(line, "switch %511s", host.portal) == 1) {
		host.lost = true;
	} else {
		die(EXIT_USAGE, "stdin: expected warm, write, switch PORTAL or end: %s", line);
	}
	mark(strtok(line, " \n"));
	return true;
}

static void run(void)
{
	struct pollfd input = { .fd = STDIN_FILENO, .events = POLLIN };
	double keep_alive_at = 0;

	/* poll() cannot see lines that stdio has buffered. */
	setvbuf(stdin, NULL, _IONBF, 0);
	while (poll(&input, 1, host.finished ? -1 : 0) == 0 || execute_line()) {
		if (host.finished)
			continue;
		if (!host.lost && now_s() >= keep_alive_at)
			keep_alive_at = now_s() + keep_alive();
		if (!host.lost)
			service();
		if (host.lost)
			recover();
	}
}

int main(int argc, char **argv)
{
	struct layout layout = { .block_size = BLOCK, .units = 1, .unit = &host.lun };

	if (argc != 8 || (strcmp(argv[7], "same-isid") != 0 && strcmp(argv[7], "new-isid") != 0))
		die(EXIT_USAGE, "usage: reconnect PORTAL IQN LUN LOG BLOCKS FIRST same-isid|new-isid");
	snprintf(host.portal, sizeof(host.portal), "%s", argv[1]);
	host.iqn = argv[2];
	host.lun = (uint32_t)number(argv[3], "LUN");
	layout.unit_blocks = (uint32_t)number(argv[5], "BLOCKS");
	host.first = (uint32_t)number(argv[6], "FIRST");
	host.changes_isid = strcmp(argv[7], "new-isid") == 0;
	write_log_open(argv[4], &layout);
	if (host.first + RANGES * RANGE_BLOCKS > write_log.blocks)
		die(EXIT_USAGE, "the log has only %u blocks", write_log.blocks);
	/* Each run has its own ISIDs, so that its logins do not reinstate a session of an earlier run. */
	host.isid = 1 + (uint32_t)((write_log.run + host.first) % 0x800000);

	log_in();
	read_block_size();
	/* No command may time out on the first connection: only the target decides when it ends. */
	iscsi_set_timeout(host.unit.iscsi, 0);
	mark("ready");
	run();
	if (!host.finished)
		die(EXIT_LOST, "the connection to %s did not end", host.portal);
	printf("{\"repeated\": %u, \"reconnect_ms\": %.0f, \"newer_ms\": %.0f}\n", host.repeated, (host.reconnected_at - host.sent_at) * 1000, (host.newer_at - host.sent_at) * 1000);
	/* No logout: the target may have ended this session while the client was not servicing it. */
	return EXIT_FINE;
}
