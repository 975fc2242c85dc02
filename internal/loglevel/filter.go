package loglevel

import (
	"context"
	"log/slog"
)

// filter puts a level in front of a handler. Filtered and unfiltered lines then share that handler's lock.
type filter struct {
	slog.Handler
	level slog.Leveler
}

func (f filter) Enabled(_ context.Context, l slog.Level) bool { return l >= f.level.Level() }
func (f filter) WithAttrs(a []slog.Attr) slog.Handler         { return filter{f.Handler.WithAttrs(a), f.level} }
func (f filter) WithGroup(name string) slog.Handler {
	return filter{f.Handler.WithGroup(name), f.level}
}
