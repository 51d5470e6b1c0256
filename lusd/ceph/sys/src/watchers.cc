// The watchers of an object: librados lists them in C++ only, so this is the one call that goes there, with a C signature.

#include <cerrno>
#include <cstring>
#include <list>
#include <new>
#include <string>

#include <rados/librados.hpp>

namespace {

struct Watchers {
  std::list<obj_watch_t> list;
  // The result of decoding the reply.
  int rc = 0;
  std::string addresses;
};

// A completion of the C API in its C++ wrapper, whose destructor would release it.
union BorrowedCompletion {
  explicit BorrowedCompletion(rados_completion_t raw) : wrapper(static_cast<librados::AioCompletionImpl *>(raw)) {}
  ~BorrowedCompletion() {}
  librados::AioCompletion wrapper;
};

// Runs a call and returns its exception as a negated error number. Nothing may unwind into Rust.
template <typename Call> int guarded(Call call)
{
  try {
    return call();
  } catch (const std::bad_alloc &) {
    return -ENOMEM;
  } catch (...) {
    return -EIO;
  }
}

}

extern "C" {

// Returns an empty list, or null without memory.
void *lus_watchers_create()
{
  return new (std::nothrow) Watchers;
}

void lus_watchers_free(void *watchers)
{
  delete static_cast<Watchers *>(watchers);
}

// Starts to fill the list with the clients that watch the object. The list must live until the completion's callback.
// Returns 0, or a negated error number if nothing was started.
int lus_aio_list_watchers(rados_ioctx_t io, const char *oid, rados_completion_t completion, void *watchers)
{
  return guarded([&] {
    auto *result = static_cast<Watchers *>(watchers);
    librados::IoCtx context;
    librados::IoCtx::from_rados_ioctx_t(io, context);
    librados::ObjectReadOperation op;
    op.list_watchers(&result->list, &result->rc);
    BorrowedCompletion borrowed(completion);
    return context.aio_operate(oid, &borrowed.wrapper, &op, nullptr);
  });
}

// Returns the addresses in a filled list, each with its NUL, in a buffer that the list owns. Returns 0, or a negated
// error number.
int lus_watchers_addresses(void *watchers, const char **addresses, size_t *len)
{
  return guarded([&] {
    auto *result = static_cast<Watchers *>(watchers);
    result->addresses.clear();
    for (const obj_watch_t &watcher : result->list) {
      result->addresses.append(watcher.addr, strnlen(watcher.addr, sizeof watcher.addr));
      result->addresses.push_back('\0');
    }
    *addresses = result->addresses.data();
    *len = result->addresses.size();
    return result->rc < 0 ? result->rc : 0;
  });
}

}
