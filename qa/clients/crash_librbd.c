/* Preloaded into lusd: while the file $QA_CRASH exists, some librbd calls crash the process, or hang one of its threads.
 *
 * A write crashes or hangs if its data begins with one of the words below. Every query of extents crashes. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <rbd/librbd.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

/* A stall is long enough for the watchdog to notice, but too short for a hang. */
enum { THREAD_DELAY_US = 20000, STALL_S = 6, IMAGES_MAX = 256 };

/* The pool of each image that was opened, newest last. */
static struct {
	rbd_image_t image;
	rados_ioctx_t pool;
} opened[IMAGES_MAX];
static unsigned opened_count;

static volatile bool is_rados_stuck;

static bool is_armed(void)
{
	return access(getenv("QA_CRASH"), F_OK) == 0;
}

static bool asks_for(const char *data, const char *word)
{
	return memcmp(data, word, strlen(word)) == 0 && is_armed();
}

static void *crash_later(void *null)
{
	usleep(THREAD_DELAY_US);
	*(volatile char *)null = 0;
	return NULL;
}

static void block_thread(rados_completion_t completion, void *argument)
{
	(void)completion;
	(void)argument;
	for (;;)
		pause();
}

/* Blocks the callback thread of the image's RADOS client. */
static int block_callbacks(rbd_image_t image)
{
	rados_completion_t completion;
	unsigned index = opened_count - 1;

	while (opened[index % IMAGES_MAX].image != image)
		index--;
	if (rados_aio_create_completion2(NULL, block_thread, &completion) < 0)
		abort();
	return rados_aio_stat(opened[index % IMAGES_MAX].pool, "rbd_directory", completion, NULL, NULL);
}

int rbd_open_by_id(rados_ioctx_t pool, const char *id, rbd_image_t *image, const char *snapshot)
{
	typeof(rbd_open_by_id) *real = dlsym(RTLD_NEXT, "rbd_open_by_id");
	int result = real(pool, id, image, snapshot);

	if (result == 0) {
		unsigned index = __atomic_fetch_add(&opened_count, 1, __ATOMIC_SEQ_CST) % IMAGES_MAX;

		opened[index].pool = pool;
		opened[index].image = *image;
	}
	return result;
}

int rbd_aio_write2(rbd_image_t image, uint64_t offset, size_t bytes, const char *data, rbd_completion_t completion, int flags)
{
	typeof(rbd_aio_write2) *real = dlsym(RTLD_NEXT, "rbd_aio_write2");
	pthread_t thread;

	if (asks_for(data, "crash-call"))
		abort();
	if (asks_for(data, "crash-thread"))
		return -pthread_create(&thread, NULL, crash_later, NULL);
	if (asks_for(data, "hang-call"))
		block_thread(NULL, NULL);
	/* The request never completes, and every thread keeps running. */
	if (asks_for(data, "hang-request"))
		return 0;
	if (asks_for(data, "hang-thread"))
		return block_callbacks(image);
	if (asks_for(data, "stall-call"))
		sleep(STALL_S);
	if (asks_for(data, "crash-rados")) {
		is_rados_stuck = true;
		abort();
	}
	if (asks_for(data, "crash-memory")) {
		/* C++'s operator new, which throws std::bad_alloc. */
		void *(*allocate)(size_t) = dlsym(RTLD_DEFAULT, "_Znwm");

		allocate(SIZE_MAX / 4);
	}
	return real(image, offset, bytes, data, completion, flags);
}

int rbd_diff_iterate2(rbd_image_t image, const char *since, uint64_t offset, uint64_t bytes, uint8_t with_parent, uint8_t whole,
		      int (*callback)(uint64_t, size_t, int, void *), void *argument)
{
	typeof(rbd_diff_iterate2) *real = dlsym(RTLD_NEXT, "rbd_diff_iterate2");

	if (is_armed())
		abort();
	return real(image, since, offset, bytes, with_parent, whole, callback, argument);
}

rados_write_op_t rados_create_write_op(void)
{
	typeof(rados_create_write_op) *real = dlsym(RTLD_NEXT, "rados_create_write_op");

	while (is_rados_stuck)
		pause();
	return real();
}
