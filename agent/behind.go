package agent

import (
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/identity"
)

// This file handles clock skew between the node and the members. A few seconds must do no harm. More must be reported,
// and must lose no state.

// clockApart is the least skew that is reported. Certificates have a resolution of one second.
const clockApart = 5 * time.Second

// errEarly marks a certificate that begins too far in the future, and will be usable once the clock is right.
var errEarly = errors.New("not valid yet")

// begins returns the NotBefore of a chain's leaf, or zero if the leaf cannot be parsed.
func begins(chain [][]byte) time.Time {
	if len(chain) == 0 {
		return time.Time{}
	}
	leaf, err := x509.ParseCertificate(chain[0])
	if err != nil {
		return time.Time{}
	}
	return leaf.NotBefore
}

// clockHint says what a certificate's time tells about this node's clock; empty: nothing.
func clockHint(c *x509.Certificate, now time.Time) string {
	switch {
	case ahead(c.NotBefore, now):
		return fmt.Sprintf(" (this node's clock is at least %v behind the one that it was made by)",
			c.NotBefore.Sub(now).Round(time.Second))
	case !now.Before(c.NotAfter):
		return fmt.Sprintf(" (it ended %v ago by this node's clock: is that right?)",
			now.Sub(c.NotAfter).Round(time.Second))
	}
	return ""
}

// memberClock is how far the clock of the member that answered last is ahead of this node's.
type memberClock struct{ off atomic.Int64 }

// answered estimates the skew from an SVID that a member signed between asked and now, backdated by identity.Backdate.
// Skew within that interval cannot be distinguished from latency.
func (m *memberClock) answered(notBefore, asked, now time.Time) {
	signed, off := notBefore.Add(identity.Backdate+time.Second/2), time.Duration(0) // it was cut to the second
	switch {
	case signed.After(now):
		off = signed.Sub(now)
	case signed.Before(asked):
		off = signed.Sub(asked)
	}
	m.off.Store(int64(off))
}

func (m *memberClock) issued(svids []identity.X509SVID, asked time.Time) {
	if len(svids) > 0 {
		m.answered(svids[0].NotBefore, asked, wall())
	}
}

// wasSet takes a step of this node's clock into account.
func (m *memberClock) wasSet(by time.Duration) { m.off.Add(-int64(by)) }

// note describes the skew for operators. It is empty if the skew is small.
func (m *memberClock) note() string {
	off := time.Duration(m.off.Load())
	if off.Abs() < clockApart {
		return ""
	}
	how := "behind"
	if off < 0 {
		how = "ahead of"
	}
	return fmt.Sprintf("this node's clock is about %v %s the member's: is it kept by NTP? With more than %v between "+
		"them certificates count as not valid yet, or as expired", off.Abs().Round(time.Second), how, madeAhead)
}

// early lists the state files whose SVIDs are not valid yet by this node's clock. They are kept because the wrong clock
// may be corrected.
type early struct {
	mu    sync.Mutex
	paths []string
}

func (e *early) add(path string) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.paths = append(e.paths, path)
}

func (e *early) takePaths() []string {
	e.mu.Lock()
	defer e.mu.Unlock()
	out := e.paths
	e.paths = nil
	return out
}

// restoreEarly retries the files whose SVIDs were not valid yet.
func (a *Agent) restoreEarly(now time.Time) {
	t := a.trust.Load()
	for _, path := range a.early.takePaths() {
		if err := a.restoreWorkload(path, t, now); err != nil && !errors.Is(err, fs.ErrNotExist) {
			a.notRestored(path, err)
		}
	}
}

// notRestored keeps a file that may become valid, and removes any other.
func (a *Agent) notRestored(path string, err error) {
	if errors.Is(err, errEarly) {
		a.early.add(path)
		return
	}
	a.ignoreFile(path, err)
	if err := os.Remove(path); err != nil { // it holds a key that nothing will use
		a.ignoreFile(path, err)
	}
}
