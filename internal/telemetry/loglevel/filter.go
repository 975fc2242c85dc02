package loglevel

import (
	"context"
	"log/slog"
)

// filter puts a level in front of a handler. Filtered and unfiltered lines then share that handler's lock.
type filter struct {
	slog.Handler
	level slog.Leveler
	queue *Queue // may be nil
}

func (f filter) Enabled(_ context.Context, l slog.Level) bool { return l >= f.level.Level() }

func (f filter) WithAttrs(a []slog.Attr) slog.Handler {
	return filter{f.Handler.WithAttrs(a), f.level, f.queue}
}

func (f filter) WithGroup(name string) slog.Handler {
	return filter{f.Handler.WithGroup(name), f.level, f.queue}
}

// Dropped returns how many lines the reader of the log has missed. Package metrics asks for it.
func (f filter) Dropped() uint64 {
	total, _ := f.queue.drops()
	return total
}
