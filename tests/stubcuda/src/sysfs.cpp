// Shows a node's simulated PCI devices and InfiniBand ports at their places in /sys, without a mount or root.
//
// machine.py writes the files. A node that it has not connected sees the host's /sys.
// Gap: only the functions that Python calls for a path are redirected.
#include <dirent.h>
#include <fcntl.h>
#include <sys/stat.h>
#include <unistd.h>

#include <string>
#include <string_view>

#include "machine.h"
#include "stub.h"

namespace stub {
namespace {

bool is_simulated(std::string_view path) {
  constexpr std::string_view DEVICES = "/sys/bus/pci/devices/";
  return path.starts_with("/sys/class/infiniband") || (path.starts_with(DEVICES) && path != DEVICES);
}

// Returns the result of `call` for the path that this process should see. Other paths cost no allocation.
template <class Call>
auto with_redirected(const char* path, Call call) {
  if (!path || !is_simulated(path)) {
    return call(path);
  }
  std::string root = machine_file("nodes/" + node_name());
  if (access(root.c_str(), F_OK) != 0) {
    return call(path);
  }
  return call((root + path).c_str());
}

int status_of(const char* path, struct stat* status, int flags) {
  return with_redirected(path, [&](const char* seen) { return fstatat(AT_FDCWD, seen, status, flags); });
}

}  // namespace

// The labels give these functions the names of libc's, whose declarations differ between its versions.
API int redirected_open(const char* path, int flags, mode_t mode) asm("open64");
API DIR* redirected_opendir(const char* path) asm("opendir");
API ssize_t redirected_readlink(const char* path, char* target, size_t size) asm("readlink");
API int redirected_stat(const char* path, struct stat* status) asm("stat64");
API int redirected_lstat(const char* path, struct stat* status) asm("lstat64");
// A Python that was built for a glibc before 2.33 calls these two instead.
API int redirected_old_stat(int version, const char* path, struct stat* status) asm("__xstat64");
API int redirected_old_lstat(int version, const char* path, struct stat* status) asm("__lxstat64");

int redirected_open(const char* path, int flags, mode_t mode) {
  return with_redirected(path, [&](const char* seen) { return openat(AT_FDCWD, seen, flags, mode); });
}

DIR* redirected_opendir(const char* path) {
  int file = redirected_open(path, O_RDONLY | O_NONBLOCK | O_DIRECTORY | O_CLOEXEC, 0);
  return file < 0 ? nullptr : fdopendir(file);
}

ssize_t redirected_readlink(const char* path, char* target, size_t size) {
  return with_redirected(path, [&](const char* seen) { return readlinkat(AT_FDCWD, seen, target, size); });
}

int redirected_stat(const char* path, struct stat* status) {
  return status_of(path, status, 0);
}

int redirected_lstat(const char* path, struct stat* status) {
  return status_of(path, status, AT_SYMLINK_NOFOLLOW);
}

int redirected_old_stat(int /*version*/, const char* path, struct stat* status) {
  return redirected_stat(path, status);
}

int redirected_old_lstat(int /*version*/, const char* path, struct stat* status) {
  return redirected_lstat(path, status);
}

}  // namespace stub
