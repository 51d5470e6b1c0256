/* For LD_PRELOAD: delays everything that is sent to a ceph-osd, without root and without the kernel's netem. Other programs are not affected.
 *
 * The OSD's listening sockets move to free ports, and threads of the OSD relay the announced ports to them. Only the direction towards the listener
 * is delayed, so each round trip of a client or of a replica takes longer by the delay.
 *
 * The file $QA_DELAY_FILE holds a `struct shared`, which all OSDs and the benchmark map. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <time.h>
#include <unistd.h>

enum { PIECE_BYTES = 256 << 10, NS_PER_S = 1000000000 };

struct shared {
	_Atomic uint64_t delay_ns;
	/* The bytes that all OSDs have received. */
	_Atomic uint64_t received;
};

/* Data that waits for its time. The sender's own limits on requests in flight bound the list. */
struct piece {
	struct piece *next;
	uint64_t due_ns;
	size_t size;
	char data[];
};

struct listener {
	int socket;
	struct sockaddr_in osd;
};

struct connection {
	int peer, osd;
	/* The number of directions that have not ended. */
	_Atomic int directions;
};

static struct shared *shared;

static void require(bool condition, const char *what)
{
	if (!condition) {
		perror(what);
		abort();
	}
}

static void *allocate(size_t size)
{
	void *memory = malloc(size);

	require(memory != NULL, "osd_delay: malloc");
	return memory;
}

static uint64_t now_ns(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	return (uint64_t)now.tv_sec * NS_PER_S + (uint64_t)now.tv_nsec;
}

/* The thread blocks all signals, which are for the OSD's own threads. */
static void start(void *(*run)(void *), void *argument)
{
	sigset_t all, before;
	pthread_t thread;

	sigfillset(&all);
	pthread_sigmask(SIG_SETMASK, &all, &before);
	errno = pthread_create(&thread, NULL, run, argument);
	require(errno == 0, "osd_delay: pthread_create");
	pthread_detach(thread);
	pthread_sigmask(SIG_SETMASK, &before, NULL);
}

static bool send_all(int socket, const char *data, size_t size)
{
	for (ssize_t sent; size > 0; data += sent, size -= (size_t)sent)
		if ((sent = send(socket, data, size, MSG_NOSIGNAL)) <= 0)
			return false;
	return true;
}

/* Ends the other direction too. Ceph does not use half-closed connections. */
static void *end_direction(struct connection *connection)
{
	shutdown(connection->peer, SHUT_RDWR);
	shutdown(connection->osd, SHUT_RDWR);
	if (atomic_fetch_sub(&connection->directions, 1) == 1) {
		close(connection->peer);
		close(connection->osd);
		free(connection);
	}
	return NULL;
}

static void *relay_from_osd(void *argument)
{
	struct connection *connection = argument;
	char *buffer = allocate(PIECE_BYTES);
	ssize_t size;

	while ((size = read(connection->osd, buffer, PIECE_BYTES)) > 0 && send_all(connection->peer, buffer, (size_t)size))
		;
	free(buffer);
	return end_direction(connection);
}

static void *relay_to_osd(void *argument)
{
	struct connection *connection = argument;
	struct pollfd input = { .fd = connection->peer, .events = POLLIN };
	struct piece *first = NULL, **last = &first;
	char *buffer = allocate(PIECE_BYTES);

	prctl(PR_SET_TIMERSLACK, 1UL);
	/* After the end of the input, `ppoll` ignores it and only waits. */
	while (input.fd >= 0 || first != NULL) {
		uint64_t now = now_ns();

		if (first != NULL && first->due_ns <= now) {
			struct piece *piece = first;

			if (!send_all(connection->osd, piece->data, piece->size))
				input.fd = -1;
			if ((first = piece->next) == NULL)
				last = &first;
			free(piece);
			continue;
		}
		uint64_t wait_ns = first != NULL ? first->due_ns - now : 0;
		struct timespec wait = { .tv_sec = (time_t)(wait_ns / NS_PER_S), .tv_nsec = (long)(wait_ns % NS_PER_S) };

		if (ppoll(&input, 1, first != NULL ? &wait : NULL, NULL) <= 0)
			continue;
		ssize_t size = read(input.fd, buffer, PIECE_BYTES);

		if (size <= 0) {
			input.fd = -1;
			continue;
		}
		struct piece *piece = *last = allocate(sizeof(*piece) + (size_t)size);

		*piece = (struct piece){ .due_ns = now_ns() + shared->delay_ns, .size = (size_t)size };
		memcpy(piece->data, buffer, piece->size);
		last = &piece->next;
		shared->received += piece->size;
	}
	free(buffer);
	return end_direction(connection);
}

static void *accept_connections(void *argument)
{
	struct listener *listener = argument;
	const int on = 1;

	for (;;) {
		int peer = accept4(listener->socket, NULL, NULL, SOCK_CLOEXEC);

		if (peer < 0) {
			require(errno == EINTR || errno == ECONNABORTED, "osd_delay: accept");
			continue;
		}
		int osd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);

		if (connect(osd, (struct sockaddr *)&listener->osd, sizeof(listener->osd)) != 0) {
			close(peer);
			close(osd);
			continue;
		}
		setsockopt(peer, IPPROTO_TCP, TCP_NODELAY, &on, sizeof(on));
		setsockopt(osd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof(on));
		struct connection *connection = allocate(sizeof(*connection));

		*connection = (struct connection){ .peer = peer, .osd = osd, .directions = 2 };
		start(relay_to_osd, connection);
		start(relay_from_osd, connection);
	}
	return NULL;
}

__attribute__((constructor)) static void map_shared(void)
{
	const char *path = getenv("QA_DELAY_FILE");

	if (path == NULL || strcmp(program_invocation_short_name, "ceph-osd") != 0)
		return;
	int file = open(path, O_RDWR | O_CLOEXEC);

	shared = mmap(NULL, sizeof(*shared), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
	require(shared != MAP_FAILED, path);
	close(file);
}

int bind(int own, __CONST_SOCKADDR_ARG argument, socklen_t size)
{
	int (*real)(int, const struct sockaddr *, socklen_t) = dlsym(RTLD_NEXT, "bind");
	const struct sockaddr *address = argument.__sockaddr__;
	const int on = 1;

	if (shared == NULL || address->sa_family != AF_INET || argument.__sockaddr_in__->sin_port == 0)
		return real(own, address, size);
	struct listener listener = { .socket = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0), .osd = *argument.__sockaddr_in__ };
	struct sockaddr *moved = (struct sockaddr *)&listener.osd;

	listener.osd.sin_port = 0;
	setsockopt(listener.socket, SOL_SOCKET, SO_REUSEADDR, &on, sizeof(on));
	/* If the port is in use, the OSD tries the next one. */
	if (real(listener.socket, address, size) != 0 || listen(listener.socket, SOMAXCONN) != 0 || real(own, moved, size) != 0 || getsockname(own, moved, &size) != 0) {
		int error = errno;

		close(listener.socket);
		errno = error;
		return -1;
	}
	start(accept_connections, memcpy(allocate(sizeof(listener)), &listener, sizeof(listener)));
	return 0;
}
