package export

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

const (
	backupChunk = 256 << 10
	// MaxBackups bounds concurrent backups, because each pins a version of the state.
	MaxBackups = 2
	// backupStall is how long a client may stop reading before its backup ends and releases the state.
	backupStall = 2 * time.Minute
)

// SaveBackup streams a sealed backup of the state as it is now. Writes go on meanwhile.
func (s *Service) SaveBackup(_ *adminv1.Empty, stream grpc.ServerStreamingServer[adminv1.BackupChunk]) error {
	if s.cfg.Backup == nil {
		return fmt.Errorf("%w: backups are not available on this member, because the program that embeds the server "+
			"did not set Config.Backup", identity.ErrPrecondition)
	}
	return s.StreamBackup(stream, s.cfg.Backup)
}

// StreamBackup sends the backup that save writes. It returns only after save has.
func (s *Service) StreamBackup(stream grpc.ServerStreamingServer[adminv1.BackupChunk],
	save func(context.Context, io.Writer) error) error {
	select {
	case s.backups <- struct{}{}:
		defer func() { <-s.backups }()
	default:
		return fmt.Errorf("%w: %d backups are already in progress. Wait for one to finish",
			identity.ErrExhausted, MaxBackups)
	}
	ctx, cancel := context.WithCancelCause(stream.Context())
	defer cancel(nil)
	w := &chunkWriter{ctx: ctx, chunks: make(chan []byte), stall: s.backupStall}
	done := make(chan error, 1)
	go func() { done <- s.saveBackup(ctx, w, save) }()
	// Send blocks as long as the client lives, and only returning from this handler ends it. The backup therefore runs
	// in another goroutine, which can give up.
	sending := make(chan error, 1)
	go func() { sending <- sendAll(stream, w.chunks) }()
	select {
	case err := <-done:
		if err != nil {
			return err
		}
		select {
		case err := <-sending:
			return err
		case <-time.After(s.backupStall):
			return fmt.Errorf("%w: the backup stalled for %v: %w", identity.ErrUnavailable, s.backupStall, ErrStalled)
		}
	case err := <-sending:
		cancel(err)
		if made := <-done; err == nil {
			return made
		}
		return err
	}
}

func (s *Service) saveBackup(ctx context.Context, w *chunkWriter, save func(context.Context, io.Writer) error) error {
	started := s.cfg.Now()
	err := save(ctx, w)
	if err == nil {
		err = w.flush()
	}
	if err != nil {
		s.cfg.Log.Warn("making a backup failed", "bytes", w.n, "error", err)
		return fmt.Errorf("making the backup: %w", err)
	}
	close(w.chunks) // only on success: the client must not take a partial backup for a complete one
	s.cfg.Log.Info("backup made", "bytes", w.n, "duration", s.cfg.Now().Sub(started))
	return nil
}

func sendAll(stream grpc.ServerStreamingServer[adminv1.BackupChunk], chunks <-chan []byte) error {
	for {
		select {
		case b, ok := <-chunks:
			if !ok {
				return nil
			}
			if err := stream.Send(&adminv1.BackupChunk{Data: b}); err != nil {
				return err
			}
		case <-stream.Context().Done():
			return stream.Context().Err()
		}
	}
}

// chunkWriter sends its input to a channel in chunks.
type chunkWriter struct {
	ctx    context.Context
	chunks chan []byte
	stall  time.Duration
	buf    []byte
	n      int64
}

var ErrStalled = errors.New("the client stopped reading")

func (w *chunkWriter) Write(p []byte) (int, error) {
	w.n += int64(len(p))
	w.buf = append(w.buf, p...)
	for len(w.buf) >= backupChunk {
		if err := w.hand(w.buf[:backupChunk]); err != nil {
			return 0, err
		}
		w.buf = w.buf[backupChunk:]
	}
	return len(p), nil
}

func (w *chunkWriter) flush() error {
	if len(w.buf) == 0 {
		return nil
	}
	return w.hand(w.buf)
}

func (w *chunkWriter) hand(b []byte) error {
	t := time.NewTimer(w.stall)
	defer t.Stop()
	select {
	case w.chunks <- append([]byte(nil), b...):
		return nil
	case <-w.ctx.Done():
		return context.Cause(w.ctx)
	case <-t.C:
		return fmt.Errorf("%w: the backup stalled for %v: %w", identity.ErrUnavailable, w.stall, ErrStalled)
	}
}
