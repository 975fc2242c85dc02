package member

import (
	"testing"
	"testing/synctest"

	"golang.org/x/sys/unix"
)

func TestDiskSpaceDoesNotHangWithTheDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		answers := make(chan uint64, 1)
		d := &diskSpace{statfs: func(fs *unix.Statfs_t) error {
			fs.Bsize, fs.Blocks, fs.Bavail = 2, 50, <-answers
			return nil
		}}
		answers <- 7
		for range 3 { // the second call hangs, and the third must not start another
			if free, total := d.get(); free != 14 || total != 100 {
				t.Errorf("%d of %d bytes are free", free, total)
			}
		}
		answers <- 0
	})
}
