// Package freepages removes deleted data from a bbolt file.
package freepages

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"go.etcd.io/bbolt"

	"countersign.io/countersign/internal/task/retry"
)

// wipePages is how many pages Wipe examines while it keeps writers waiting. Each may take a read of the disk.
const wipePages = 128

var errInUse = errors.New("deleted data cannot be erased from this member's database file until a running read, such " +
	"as a snapshot, finishes")

// Wipe overwrites the file's free pages with zeros, because bbolt leaves deleted data in them until it reuses them. It
// waits for reads that began before the deletion, such as a snapshot. Every writer of db must hold writers.
//
// The file's previous root becomes unreadable. So db must sync each write, or be discarded after a crash. It must keep
// statistics.
func Wipe(ctx context.Context, db *bbolt.DB, writers sync.Locker) error {
	f, err := os.OpenFile(db.Path(), os.O_RDWR, 0)
	if err != nil {
		return fmt.Errorf("wiping free pages: %w", err)
	}
	defer f.Close()
	backoff := retry.Backoff{Min: time.Millisecond, Max: time.Second}
	for from, more := 0, true; more; {
		writers.Lock()
		more, err = wipeFrom(db, f, from)
		writers.Unlock()
		switch {
		case err == nil:
			from += wipePages
			backoff.Reset()
			if more && ctx.Err() != nil {
				return fmt.Errorf("wiping free pages: %w", ctx.Err())
			}
		case !errors.Is(err, errInUse) || !retry.SleepOrWake(ctx, backoff.Next(), nil):
			return fmt.Errorf("wiping free pages: %w", err)
		}
	}
	return nil
}

func wipeFrom(db *bbolt.DB, f *os.File, from int) (more bool, _ error) {
	// bbolt calls a page free even while an older read may use it. Beginning a write releases the pages that no read
	// uses, and ending it counts the others.
	tx, err := db.Begin(true)
	if err != nil {
		return false, err
	}
	tx.Rollback()
	if db.Stats().PendingPageN > 0 {
		return true, errInUse
	}
	if tx, err = db.Begin(true); err != nil {
		return false, err
	}
	defer tx.Rollback()
	size := db.Info().PageSize
	page, zeros := make([]byte, size), make([]byte, size)
	for id := from; id < from+wipePages; id++ {
		info, err := tx.Page(id)
		if info == nil || err != nil {
			return false, err
		}
		if info.Type != "free" {
			continue
		}
		at := int64(id) * int64(size)
		if n, _ := f.ReadAt(page, at); n == size && bytes.Equal(page, zeros) {
			continue
		}
		if _, err := f.WriteAt(zeros, at); err != nil {
			return false, err
		}
	}
	return true, nil
}
