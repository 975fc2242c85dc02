package hsm

import (
	"errors"
	"os"
	"sync"
)

// refusal is an ErrPIN that the token counts towards locking itself.
type refusal struct {
	error
	path string
	file os.FileInfo // of path, before the PIN was read
}

func (r *refusal) Unwrap() error { return r.error }

// stands reports whether the PIN's file is still the one that was refused.
func (r *refusal) stands() bool {
	now, err := os.Stat(r.path)
	return err == nil && os.SameFile(now, r.file) && now.ModTime().Equal(r.file.ModTime())
}

// Refused reports whether err says that a token has refused its PIN.
func Refused(err error) bool {
	var r *refusal
	return errors.As(err, &r)
}

// Guard keeps a caller that opens a key again and again from locking its token. The zero value is ready to use.
type Guard struct {
	last sync.Map // the error of the last refused attempt, by key
}

// Try calls open, unless the token refused the PIN at an earlier attempt for this key, and nobody has written the PIN's
// file since. It then returns that attempt's error.
func (g *Guard) Try(key string, open func() error) error {
	last, _ := g.last.Load(key)
	var r *refusal
	if err, ok := last.(error); ok && errors.As(err, &r) && r.stands() {
		return err
	}
	err := open()
	if Refused(err) {
		g.last.Store(key, err)
	}
	return err
}
