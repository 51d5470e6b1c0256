/* Preloaded into lus: pauses it before it takes a snapshot. It then creates the file $PAUSE_FILE, and waits for its removal. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <rbd/librbd.h>
#include <stdlib.h>
#include <unistd.h>

static void pause_here(void)
{
	const char *path = getenv("PAUSE_FILE");

	close(creat(path, 0600));
	while (access(path, F_OK) == 0)
		usleep(20000);
}

int rbd_snap_create(rbd_image_t image, const char *name)
{
	typeof(rbd_snap_create) *real = dlsym(RTLD_NEXT, "rbd_snap_create");

	pause_here();
	return real(image, name);
}
