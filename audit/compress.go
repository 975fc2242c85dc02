package audit

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

// This file contains the goroutine that compresses full files. It shares no lock with the writer during any work, and
// its failures only leave a file plain.

const (
	// scratchName is the archive that is being written. Nothing else reads it.
	scratchName = "compressing.tmp"
	// syncEvery bounds the unwritten bytes of that file, for which a sync of the log may have to wait.
	syncEvery = 1 << 20
	maxRest   = 100 * time.Millisecond
)

// compress compresses each file once it is full, and those that earlier runs left plain.
func (l *Log) compress(ctx context.Context) {
	os.Remove(filepath.Join(l.cfg.Dir, scratchName)) // if a crash has left it
	if !l.cfg.Compress {
		return
	}
	compress := task.Task{
		Name: "compress audit files", Log: l.cfg.Log, Message: "cannot compress an audit file; retrying",
		// The delays are long, because the usual cause is a full disk, and each attempt needs room.
		Backoff: retry.Backoff{Min: time.Minute, Max: time.Hour}, Wake: l.files.begun,
	}
	atStart := true
	compress.Every(ctx, task.OnWake, func(ctx context.Context) error {
		// While the current file is empty, the chain ends in the one before. That one stays plain, so that an older
		// release can continue the chain.
		current, size := l.files.end()
		if size == 0 {
			return nil
		}
		err := l.compressBefore(ctx, current, atStart)
		atStart = false
		return err
	})
}

// compressBefore compresses the files before the current one, and returns the first error. It begins with the newest,
// because retention deletes the oldest.
func (l *Log) compressBefore(ctx context.Context, current uint64, atStart bool) error {
	all, failed := listFiles(l.cfg.Dir)
	for _, first := range slices.Backward(all) {
		if first >= current {
			continue
		}
		err := l.compressFile(ctx, l.files.path(first), atStart)
		if err != nil && failed == nil {
			failed = fmt.Errorf("%s: %w", fileName(first), err)
		}
		if isFull(err) || ctx.Err() != nil {
			break
		}
	}
	return failed
}

// compressFile replaces a plain file by its archive, unless that has been done.
func (l *Log) compressFile(ctx context.Context, path string, atStart bool) error {
	plain, err := openForm(path, false)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	} else if err != nil {
		return err
	}
	defer plain.Close()
	size, err := plain.end()
	if err != nil || size > maxArchived {
		return err
	}
	if _, err := os.Lstat(path + archiveSuffix); errors.Is(err, fs.ErrNotExist) {
		if err := l.createArchive(ctx, plain, size, path+archiveSuffix); err != nil {
			return err
		}
	} else if err != nil {
		return err
	} else if !atStart { // somebody may be unpacking the archive, and delete it afterwards
		return l.differing[path]
	} else if err := compareArchive(ctx, path+archiveSuffix, plain, size); err != nil {
		err = fmt.Errorf("cannot verify that the audit file matches its compressed copy (%w). The "+
			"uncompressed file is used. Compare the two, and delete the wrong one", err)
		if l.differing == nil {
			l.differing = map[string]error{}
		}
		l.differing[path] = err
		return err
	}
	// 4. Delete the plain file, once the archive's name is durable. A crash before this leaves both forms. Readers then
	// use the plain one, and the next start compares them and continues here.
	if err := durable.SyncDir(l.cfg.Dir); err != nil {
		return err
	}
	if err = os.Remove(path); errors.Is(err, fs.ErrNotExist) {
		// Retention has deleted the file meanwhile, perhaps before the archive had its name.
		if err = os.Remove(path + archiveSuffix); errors.Is(err, fs.ErrNotExist) {
			return nil
		}
	}
	return err
}

// createArchive gives path the complete and durable archive of a plain file, or leaves nothing.
func (l *Log) createArchive(ctx context.Context, plain *logFile, size int64, path string) error {
	info, err := plain.file.Stat()
	if err != nil {
		return err
	}
	// 1. Write it under another name. A crash leaves that file, which the next start deletes.
	scratch := filepath.Join(l.cfg.Dir, scratchName)
	out, err := l.files.open(scratch, os.O_WRONLY|os.O_CREATE|os.O_TRUNC)
	if err != nil {
		return err
	}
	defer os.Remove(scratch)
	defer out.Close()
	var written, synced int64
	resumed := time.Now()
	err = writeArchive(plain, size, func(b []byte) error {
		// Rest as long as the block took, which leaves at least half of a core to decisions.
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-time.After(min(time.Since(resumed), maxRest)):
		}
		defer func() { resumed = time.Now() }()
		if all, free, err := l.cfg.space(l.cfg.Dir); err == nil && all > 0 && free < int64(len(b))+2*margin {
			return syscall.ENOSPC // the last of the space is for new records
		}
		if _, err := out.WriteAt(b, written); err != nil {
			return err
		}
		if written += int64(len(b)); written-synced < syncEvery {
			return nil
		}
		synced = written
		return out.Sync()
	})
	if err == nil {
		err = os.Chtimes(scratch, time.Time{}, info.ModTime()) // retention goes by this time
	}
	if err == nil {
		err = out.Sync()
	}
	if err != nil {
		return err
	}
	// 2. Read it back as any reader will.
	if err := compareArchive(ctx, scratch, plain, size); err != nil {
		return fmt.Errorf("verifying the compressed copy: %w", err)
	}
	// 3. Give it its name.
	return os.Rename(scratch, path)
}

// compareArchive fails unless an archive holds exactly the first size bytes of a plain file.
func compareArchive(ctx context.Context, path string, plain *logFile, size int64) error {
	f, err := openForm(path, true)
	if err != nil {
		return err
	}
	defer f.Close()
	differ := errors.New("the compressed and uncompressed files differ")
	if f.archive.size() != size {
		return differ
	}
	got, want := make([]byte, maxBlockText), make([]byte, maxBlockText)
	for _, e := range f.extents(0, size) {
		got, want := got[:e.size()], want[:e.size()]
		_, err1 := f.ReadAt(got, e.from)
		_, err2 := plain.ReadAt(want, e.from)
		if err := errors.Join(err1, err2, ctx.Err()); err != nil {
			return err
		}
		if !bytes.Equal(got, want) {
			return differ
		}
	}
	return nil
}
