package attestor

import (
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"golang.org/x/sys/unix"
)

const (
	hashCacheSize = 1024 // executables
	// A hash is not cached if the file changed less than hashSettled ago, because a further change might not show in
	// its timestamps.
	hashSettled = 2 * time.Second
)

var errUnhashed = errors.New("the executable is not hashed")

// version identifies a file's content by its metadata. Users cannot set the change time.
type version struct {
	file         fileID
	size         uint64
	mtime, ctime unix.StatxTimestamp
}

// hasher gives the SHA-256 of executables and remembers it per version.
type hasher struct {
	limit int64 // bytes
	now   func() time.Time
	log   *slog.Logger
	cache *lru.Cache[version, string] // "" for one that is over the limit

	fileSystem func(handle int) (int64, error) // returns the file system type; fileSystemOf, except in tests
}

func newHasher(limit int64, now func() time.Time, log *slog.Logger) (*hasher, error) {
	cache, err := lru.New[version, string](hashCacheSize)
	if err != nil {
		return nil, fmt.Errorf("creating the cache of executable hashes: %w", err)
	}
	return &hasher{limit: limit, now: now, log: log, cache: cache, fileSystem: fileSystemOf}, nil
}

// errChanged means that the file's change time moved during hashing. That also happens when the file is only unlinked
// or replaced.
var errChanged = errors.New("the workload's executable changed while it was being hashed")

// sum gives the hash, in hex, of the executable that an O_PATH descriptor stands for.
func (h *hasher) sum(handle int) (sum string, err error) {
	for range 3 {
		if sum, err = h.sumOnce(handle); !errors.Is(err, errChanged) {
			break
		}
	}
	return sum, err
}

func (h *hasher) sumOnce(handle int) (string, error) {
	// Check this before the cache. A FUSE server chooses inode numbers, sizes and times, and device numbers are reused,
	// so it could imitate the version of another file.
	kind, err := h.fileSystem(handle)
	if err != nil {
		return "", fmt.Errorf("hashing an executable: %w", err)
	}
	if kind == unix.FUSE_SUPER_MAGIC { // it can also serve one content for execution and another for hashing
		return "", errUnhashed
	}
	v, err := versionOf(handle)
	if err != nil {
		return "", fmt.Errorf("hashing an executable: %w", err)
	}
	if sum, ok := h.cache.Get(v); ok {
		return known(sum)
	}
	if v.size > uint64(h.limit) {
		h.cache.Add(v, "")
		h.log.Warn("the executable is too large to hash, so its processes get no unix:sha256 selector",
			"bytes", v.size, "limit", h.limit)
		return known("")
	}
	started := h.now()
	sum, err := h.read(handle)
	if err != nil {
		return "", fmt.Errorf("hashing an executable: %w", err)
	}
	if after, err := versionOf(handle); err != nil || after != v {
		return "", errChanged
	}
	if started.Sub(time.Unix(v.ctime.Sec, int64(v.ctime.Nsec))) > hashSettled {
		h.cache.Add(v, sum)
	}
	return sum, nil
}

func known(sum string) (string, error) {
	if sum == "" {
		return "", errUnhashed
	}
	return sum, nil
}

func (h *hasher) read(handle int) (string, error) {
	fd, err := reopen(handle)
	if err != nil {
		return "", err
	}
	f := os.NewFile(uintptr(fd), "exe")
	defer f.Close()
	sum := sha256.New()
	n, err := io.Copy(sum, io.LimitReader(f, h.limit+1))
	if err != nil {
		return "", err
	}
	if n > h.limit {
		return "", errUnhashed
	}
	return hex.EncodeToString(sum.Sum(nil)), nil
}

func fileSystemOf(handle int) (int64, error) {
	var fs unix.Statfs_t
	err := unix.Fstatfs(handle, &fs)
	return int64(fs.Type), err
}

func versionOf(handle int) (version, error) {
	var st unix.Statx_t
	if err := unix.Statx(handle, "", unix.AT_EMPTY_PATH, unix.STATX_BASIC_STATS, &st); err != nil {
		return version{}, err
	}
	return version{fileID{st.Dev_major, st.Dev_minor, st.Ino}, st.Size, st.Mtime, st.Ctime}, nil
}
