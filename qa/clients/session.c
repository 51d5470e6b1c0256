/* One iSCSI session that another program drives through stdin and stdout.
 *
 *     session URL INITIATOR [--no-timeout | --same-isid]
 *
 * It logs in and prints a response with status 0, or exits with EXIT_LOST and the reason on stderr. Then it answers each request with one response.
 * With --same-isid, each login has the same ISID, as under Linux, and so keeps its registrations.
 * Requests may overlap: a response has the tag of its request.
 * At the end of its input it logs out. If the connection ends, it exits with EXIT_LOST. Numbers are in the machine's byte order. */
#include <errno.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "common.h"

/* Longer than a daemon holds a command during a failover. */
#define TIMEOUT_S 60
#define DATA_MAX (16u << 20)
#define IDLE_POLL_MS 1000

/* Followed by `write_size` bytes. */
struct request {
	uint32_t tag, lun, cdb_size, write_size, read_size;
	unsigned char cdb[16];
};

/* Followed by `size` bytes. */
struct response {
	uint32_t tag, status, sense_key, asc_ascq, size;
};

/* A request in flight, and the data that it writes. */
struct command {
	uint32_t tag;
	unsigned char data[];
};

static bool read_all(void *buffer, size_t size)
{
	for (size_t done = 0; done < size;) {
		ssize_t got = read(STDIN_FILENO, (char *)buffer + done, size - done);

		if (got == 0 || (got < 0 && errno != EINTR))
			return false;
		done += got > 0 ? (size_t)got : 0;
	}
	return true;
}

static void respond(const struct response *response, const void *data)
{
	fwrite(response, sizeof(*response), 1, stdout);
	if (data != NULL && response->size > 0)
		fwrite(data, response->size, 1, stdout);
	fflush(stdout);
}

/* Answers the target's pings until there is input. */
static void await_input(struct iscsi_context *iscsi)
{
	for (;;) {
		struct pollfd fds[] = {
			{ .fd = STDIN_FILENO, .events = POLLIN },
			{ .fd = iscsi_get_fd(iscsi), .events = (short)iscsi_which_events(iscsi) },
		};

		if (poll(fds, 2, IDLE_POLL_MS) < 0 && errno != EINTR)
			die(EXIT_USAGE, "poll failed");
		if (iscsi_service(iscsi, fds[1].revents) != 0)
			die(EXIT_LOST, "%s", iscsi_get_error(iscsi));
		if (fds[0].revents != 0)
			return;
	}
}

static void complete(struct iscsi_context *iscsi, int status, void *command_data, void *private_data)
{
	struct scsi_task *task = command_data;
	struct command *command = private_data;

	if (status >= (int)SCSI_STATUS_CANCELLED)
		die(EXIT_LOST, "%s", iscsi_get_error(iscsi));
	struct response response = {
		.tag = command->tag,
		.status = (uint32_t)status,
		.sense_key = task->sense.key,
		.asc_ascq = (uint32_t)task->sense.ascq,
		.size = status == SCSI_STATUS_GOOD ? (uint32_t)task->datain.size : 0,
	};
	respond(&response, task->datain.data);
	scsi_free_scsi_task(task);
	free(command);
}

static void start(struct iscsi_context *iscsi, struct request *request)
{
	int direction = request->write_size > 0 ? SCSI_XFER_WRITE : request->read_size > 0 ? SCSI_XFER_READ : SCSI_XFER_NONE;
	struct scsi_task *task = scsi_create_task((int)request->cdb_size, request->cdb, direction, (int)(request->write_size + request->read_size));
	struct command *command = malloc(sizeof(*command) + request->write_size);

	if (task == NULL || command == NULL)
		die(EXIT_USAGE, "out of memory");
	if (!read_all(command->data, request->write_size))
		die(EXIT_USAGE, "truncated request");
	command->tag = request->tag;
	struct iscsi_data out = { .size = request->write_size, .data = command->data };
	if (iscsi_scsi_command_async(iscsi, (int)request->lun, task, complete, out.size > 0 ? &out : NULL, command) != 0)
		die(EXIT_LOST, "%s", iscsi_get_error(iscsi));
}

int main(int argc, char **argv)
{
	struct request request;
	char reason[256];
	int lun;

	bool no_timeout = argc == 4 && strcmp(argv[3], "--no-timeout") == 0;
	bool same_isid = argc == 4 && strcmp(argv[3], "--same-isid") == 0;
	if (argc != 3 && !no_timeout && !same_isid)
		die(EXIT_USAGE, "usage: session URL INITIATOR [--no-timeout | --same-isid]");
	struct target target = { .url = argv[1], .initiator = argv[2], .timeout_s = TIMEOUT_S, .isid = same_isid ? 1 : 0 };
	struct iscsi_context *iscsi = session_open(&target, &lun, reason, sizeof(reason));
	if (iscsi == NULL)
		die(EXIT_LOST, "%s", reason);
	if (no_timeout)
		iscsi_set_timeout(iscsi, 0);
	respond(&(struct response){ 0 }, NULL);
	for (await_input(iscsi); read_all(&request, sizeof(request)); await_input(iscsi)) {
		if (request.cdb_size > sizeof(request.cdb) || request.write_size > DATA_MAX)
			die(EXIT_USAGE, "malformed request");
		start(iscsi, &request);
	}
	iscsi_logout_sync(iscsi);
	iscsi_destroy_context(iscsi);
	return EXIT_FINE;
}
