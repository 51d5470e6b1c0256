/* Preloaded into lus: kills it as soon as librbd has prepared a migration. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <rbd/librbd.h>
#include <signal.h>

int rbd_migration_prepare(rados_ioctx_t from, const char *name, rados_ioctx_t to, const char *new_name, rbd_image_options_t options)
{
	typeof(rbd_migration_prepare) *real = dlsym(RTLD_NEXT, "rbd_migration_prepare");
	int result = real(from, name, to, new_name, options);

	if (result == 0)
		raise(SIGKILL);
	return result;
}
