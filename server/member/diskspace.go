package member

import (
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// statfsWait is how long a caller waits for a new measurement before it takes the previous one.
const statfsWait = 100 * time.Millisecond

// diskSpace measures the data folder's file system without hanging with it, as statfs does on a lost NFS server. The
// member must still answer status requests then, in order to say so and to hand over leadership.
type diskSpace struct {
	statfs func(*unix.Statfs_t) error

	mu          sync.Mutex
	free, total uint64
	measuring   chan struct{} // closed when the call in progress ends; nil if there is none
}

// get returns the free and the total bytes. Both are 0 if they are unknown.
func (d *diskSpace) get() (free, total uint64) {
	d.mu.Lock()
	if d.measuring == nil {
		d.measuring = make(chan struct{})
		go d.measure()
	}
	measured := d.measuring
	d.mu.Unlock()
	select {
	case <-measured:
	case <-time.After(statfsWait):
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.free, d.total
}

func (d *diskSpace) measure() {
	var fs unix.Statfs_t
	if d.statfs(&fs) != nil {
		fs = unix.Statfs_t{}
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.free, d.total = fs.Bavail*uint64(fs.Bsize), fs.Blocks*uint64(fs.Bsize)
	close(d.measuring)
	d.measuring = nil
}

func newDiskSpace(dir string) *diskSpace {
	return &diskSpace{statfs: func(fs *unix.Statfs_t) error { return unix.Statfs(dir, fs) }}
}
