/* Preloaded into lusd: the control client's reads of the map never end, while all other requests work.
 *
 * The fault begins when the file $QA_HANG_FILE appears. The file is then removed, so a restart ends the fault. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <rados/librados.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static bool hangs(rados_ioctx_t pool)
{
	static _Atomic rados_t control;
	static atomic_bool has_begun;
	rados_t client = rados_ioctx_get_cluster(pool), none = NULL;

	/* The control client is the first that reads the map. */
	atomic_compare_exchange_strong(&control, &none, client);
	if (unlink(getenv("QA_HANG_FILE")) == 0)
		has_begun = true;
	return has_begun && client == control;
}

int rados_aio_read_op_operate(rados_read_op_t op, rados_ioctx_t pool, rados_completion_t completion, const char *object, int flags)
{
	typeof(rados_aio_read_op_operate) *real = dlsym(RTLD_NEXT, "rados_aio_read_op_operate");

	return strcmp(object, "lus_map") == 0 && hangs(pool) ? 0 : real(op, pool, completion, object, flags);
}
