/* Lets a program outside a guest read and write the guest's block devices, over NBD.
 *
 *     nbd_server PORT
 *
 * The export's name is the path of a device, which is opened with O_DIRECT. Each connection has a thread, and one request in flight. Of the protocol,
 * only NBD_OPT_EXPORT_NAME with NBD_FLAG_C_NO_ZEROES, reads and writes are implemented. There is no authentication, so run it only in a test guest. */
#define _GNU_SOURCE
#include <endian.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

enum { NBD_WRITE = 1, REPLY_MAGIC = 0x67446698, DATA_MAX = 1 << 20, ALIGNMENT = 4096, PATH_SIZE = 256 };

struct __attribute__((packed)) option {
	uint32_t client_flags;
	uint64_t magic;
	uint32_t option, size;
};

struct __attribute__((packed)) request {
	uint32_t magic;
	uint16_t flags, kind;
	uint64_t cookie, offset;
	uint32_t size;
};

struct __attribute__((packed)) reply {
	uint32_t magic, error;
	uint64_t cookie;
};

static bool receive(int peer, void *buffer, size_t size)
{
	return recv(peer, buffer, size, MSG_WAITALL) == (ssize_t)size;
}

static bool transmit(int peer, const void *buffer, size_t size)
{
	return send(peer, buffer, size, MSG_NOSIGNAL) == (ssize_t)size;
}

/* Returns the device that the client names, or -1. */
static int negotiate(int peer)
{
	struct option option;
	char path[PATH_SIZE] = "", export[10] = "";

	if (!transmit(peer, "NBDMAGICIHAVEOPT\0\3", 18) || !receive(peer, &option, sizeof(option)))
		return -1;
	if (be32toh(option.size) >= sizeof(path) || !receive(peer, path, be32toh(option.size)))
		return -1;
	int device = open(path, O_RDWR | O_DIRECT);
	if (device >= 0) {
		uint64_t size = htobe64((uint64_t)lseek(device, 0, SEEK_END));

		memcpy(export, &size, sizeof(size));
		transmit(peer, export, sizeof(export));
	}
	return device;
}

/* Returns false when the connection has ended. */
static bool execute(int peer, int device, void *data)
{
	struct request request;

	if (!receive(peer, &request, sizeof(request)) || be32toh(request.size) > DATA_MAX)
		return false;
	size_t size = be32toh(request.size);
	off_t offset = (off_t)be64toh(request.offset);
	bool is_write = be16toh(request.kind) == NBD_WRITE;

	if (is_write && !receive(peer, data, size))
		return false;
	ssize_t done = is_write ? pwrite(device, data, size, offset) : pread(device, data, size, offset);
	uint32_t error = done == (ssize_t)size ? 0 : done < 0 ? (uint32_t)errno : EIO;
	struct reply reply = { htobe32(REPLY_MAGIC), htobe32(error), request.cookie };

	return transmit(peer, &reply, sizeof(reply)) && (is_write || error != 0 || transmit(peer, data, size));
}

static void *serve(void *argument)
{
	int peer = (int)(intptr_t)argument, device = negotiate(peer);
	void *data = aligned_alloc(ALIGNMENT, DATA_MAX);

	while (device >= 0 && data != NULL && execute(peer, device, data))
		;
	free(data);
	close(device);
	close(peer);
	return NULL;
}

int main(int argc, char **argv)
{
	int listener = socket(AF_INET, SOCK_STREAM, 0), on = 1;

	if (argc != 2) {
		fputs("usage: nbd_server PORT\n", stderr);
		return 2;
	}
	struct sockaddr_in address = { .sin_family = AF_INET, .sin_port = htons((uint16_t)atoi(argv[1])) };
	setsockopt(listener, IPPROTO_TCP, TCP_NODELAY, &on, sizeof(on));
	if (bind(listener, (struct sockaddr *)&address, sizeof(address)) != 0 || listen(listener, SOMAXCONN) != 0) {
		perror("nbd_server: cannot listen");
		return 1;
	}
	for (;;) {
		int peer = accept(listener, NULL, NULL);
		pthread_t thread;

		if (peer < 0 || pthread_create(&thread, NULL, serve, (void *)(intptr_t)peer) != 0) {
			perror("nbd_server: cannot accept a connection");
			return 1;
		}
		pthread_detach(thread);
	}
}
