package rpc

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
)

// Strangers may cause a few log lines a second. More would let them fill the disk that holds the state, and hide the
// refusals of agents.
const (
	strangerLines = 5 // a second
	strangerBurst = 20
)

// lineLimit bounds the log lines that strangers can cause.
type lineLimit struct {
	lines   *rate.Limiter
	leftOut atomic.Uint64 // since the last line
}

func newLineLimit() *lineLimit {
	return &lineLimit{lines: rate.NewLimiter(strangerLines, strangerBurst)}
}

// allow reports whether one more line may be written, and how many were left out before it.
func (l *lineLimit) allow(now time.Time) (leftOut uint64, ok bool) {
	if !l.lines.AllowN(now, 1) {
		l.leftOut.Add(1)
		return 0, false
	}
	return l.leftOut.Swap(0), true
}

// reported is a status that is neither logged nor converted a second time.
type reported struct{ error }

// Reported marks a status that came from Report, so that a unary handler can return it as it is.
func Reported(status error) error { return reported{status} }

// Report logs and counts a failed call, and converts its error to a gRPC status.
func (s *Server) Report(c Caller, method string, err error) error {
	if done, ok := err.(reported); ok {
		return done.error
	}
	s.countRefusal(api.Code(err))
	s.CountReason(err)
	level := slog.LevelInfo
	switch api.Code(err) {
	case codes.Internal:
		level = slog.LevelError
	case codes.Canceled, codes.Unavailable, codes.ResourceExhausted:
		level = slog.LevelDebug // the caller went away, or is told to come back: nothing to look into
	}
	attrs := []any{"method", method, "caller", c.Kind, "id", c.ID, "address", c.Addr, "error", err}
	if c.request != "" {
		attrs = append(attrs, "request", c.request)
	}
	var w *withheld
	if api.Code(err) == codes.Internal && c.Kind&(Local|Remote|Member) != 0 && !errors.As(err, &w) {
		// It usually comes from a disk or an outside service, which admins must see to. Members pass it on to theirs.
		s.logRefusal(c, level, attrs...)
		return status.Error(codes.Internal, err.Error())
	}
	if !errors.As(err, &w) || api.Code(err) == codes.Internal {
		s.logRefusal(c, level, attrs...)
		return api.ToStatus(err)
	}
	if api.Code(err) == codes.Unavailable {
		level = slog.LevelInfo // the log is where the reason can be found
	}
	at := s.cfg.Now().UTC().Format("2006-01-02T15:04:05.000Z07:00")
	where := "see the member's log, request at " + at
	if !s.cfg.Log.Enabled(context.Background(), level) {
		where = "the reason was not logged at the member's current log level. Before you try again, " +
			"ask an admin to run this on that member: `countersign server log-level " +
			strings.ToLower(level.String()) + "`"
	} else if !s.logRefusal(c, level, append(attrs, "request_at", at)...) {
		where = "the reason was not logged, because the member is rate-limiting such log lines. Try again"
	}
	return api.ToStatusSaying(err, w.instead+": "+where)
}

// withheld is an error whose text reveals what is registered here: audiences, hosts, paths.
type withheld struct {
	error
	instead string
}

// Withhold wraps an error whose text goes only to the log. The caller gets the text in instead.
func Withhold(err error, instead string) error { return &withheld{err, instead} }

func (w *withheld) Unwrap() error { return w.error }

// logRefusal logs a refusal unless strangers have used up their lines. It reports whether it logged.
func (s *Server) logRefusal(c Caller, level slog.Level, attrs ...any) bool {
	ctx := context.Background()
	if !s.cfg.Log.Enabled(ctx, level) {
		return false
	}
	if c.Kind&(Agent|Member|Local) == 0 && level > slog.LevelDebug { // debug lines are not limited
		limit := s.refusals
		if level >= slog.LevelError {
			limit = s.faults // faults of ours must not drown in refusals
		}
		leftOut, ok := limit.allow(s.cfg.Now())
		if !ok {
			return false
		}
		if leftOut > 0 {
			attrs = append(attrs, "left_out_before", leftOut)
		}
	}
	s.cfg.Log.Log(ctx, level, "call refused", attrs...)
	return true
}

// lastCode is the highest of gRPC's codes.
const lastCode = codes.Unauthenticated

func (s *Server) countRefusal(c codes.Code) {
	if c > lastCode {
		c = codes.Unknown
	}
	s.byCode[c].Add(1)
}

// Refusals returns how many calls of this run ended with each error code.
func (s *Server) Refusals() map[codes.Code]uint64 {
	out := map[codes.Code]uint64{}
	for c := codes.OK + 1; c <= lastCode; c++ {
		out[c] = s.byCode[c].Load()
	}
	return out
}
