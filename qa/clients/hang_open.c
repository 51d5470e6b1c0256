/* Preloaded into lusd: makes one image hang its RADOS client, as an image without its data pool does.
 *
 * While the file $QA_HANG_DIR/IMAGE_ID exists, opening that image for writing does not return, and the client's callback thread is blocked. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <rbd/librbd.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

enum { POLL_US = 100000 };

static void wait_until_removed(const char *path)
{
	while (access(path, F_OK) == 0)
		usleep(POLL_US);
}

static void block_callbacks(rados_completion_t completion, void *path)
{
	(void)completion;
	wait_until_removed(path);
}

int rbd_open_by_id(rados_ioctx_t pool, const char *id, rbd_image_t *image, const char *snapshot)
{
	typeof(rbd_open_by_id) *real = dlsym(RTLD_NEXT, "rbd_open_by_id");
	rados_completion_t completion;
	char *path;

	if (asprintf(&path, "%s/%s", getenv("QA_HANG_DIR"), id) < 0)
		abort();
	if (access(path, F_OK) == 0) {
		if (rados_aio_create_completion2(path, block_callbacks, &completion) < 0 || rados_aio_stat(pool, "rbd_directory", completion, NULL, NULL) < 0)
			abort();
		rados_aio_wait_for_complete_and_cb(completion);
		rados_aio_release(completion);
	}
	free(path);
	return real(pool, id, image, snapshot);
}
