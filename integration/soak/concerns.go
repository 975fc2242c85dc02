package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// nameTime is how long the members may take to warn of a due concern, once all else is well.
const nameTime = time.Minute

// todo matches a command or a setting. A warning without one is not actionable.
var todo = regexp.MustCompile(`countersign [a-z]+ [a-z]|\b(audit|backup|ca|federation|public|seal)(\.[a-z_]+)+`)

// concern is an external problem that harms the cluster unless an operator fixes it. The members must warn of it in
// time, and stop warning once it is fixed.
type concern struct {
	what  string
	says  *regexp.Regexp              // matches the warning
	due   time.Time                   // when the warning must start
	hurts time.Time                   // when it is too late for that; zero: never
	mend  func(context.Context) error // the operator's fix; nil: only an act fixes it

	named, mended bool
	silent        time.Time // when the warning was first due but missing, by this machine's clock
}

// warnings are counted once for each concern.
type warnings struct {
	inTime, late int
	unseen       int // expiries while all machines were off, so that no warning was possible
}

func (n warnings) String() string {
	return fmt.Sprintf("%d warnings came in time, %d did not; %d things ended while all machines were off",
		n.inTime, n.late, n.unseen)
}

// worry opens a concern, in place of the last one of that name.
func (e *edges) worry(c *concern) *concern {
	for _, o := range e.concerns {
		o.mended = o.mended || o.what == c.what
	}
	e.concerns = append(e.concerns, c)
	return c
}

// ends opens the concern that a certificate expires. An operator may need a twelfth of its lifetime to replace it.
func (e *edges) ends(what string, s *signer, renew func(context.Context) error) {
	e.worry(&concern{
		what: what, says: named(s, ""), due: s.NotAfter.Add(-s.NotAfter.Sub(s.NotBefore) / 12),
		hurts: s.NotAfter, mend: renew,
	})
}

// named matches a certificate's name followed by then.
func named(s *signer, then string) *regexp.Regexp {
	return regexp.MustCompile(regexp.QuoteMeta(`"`+s.Subject.String()+`"`) + then)
}

// next returns the next concern to become due.
func (e *edges) next() *concern {
	var first *concern
	for _, c := range e.concerns {
		if !c.mended && c.due.After(e.w.now()) && (first == nil || c.due.Before(first.due)) {
			first = c
		}
	}
	return first
}

// saying is one warning of a member.
type saying struct {
	by     *machine
	text   string
	status bool // it is in the member's status, so the member is not healthy
}

// hears asks every member for its status, and has one of them examine the installation.
func (w *world) hears(ctx context.Context) (all []saying, err error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	for _, m := range w.members() {
		s, err := m.admin.Status(ctx, &adminv1.Empty{})
		if err != nil {
			return nil, fmt.Errorf("asking %s for its status: %w", m.Name, err)
		}
		for _, line := range s.Degraded {
			all = append(all, saying{m, line, true})
		}
	}
	w.checks++
	m := w.members()[w.checks%len(w.members())]
	out, err := exec.CommandContext(ctx, filepath.Join(w.Bin, "countersign"), "check",
		"-c", filepath.Join(m.Dir, "server.yaml"), "--socket", m.Socket, "-o", "json").Output()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		return nil, fmt.Errorf("running countersign check: %w", err)
	}
	var report struct {
		Findings []struct{ Severity, Check, Where, What, Todo, Command string }
	}
	if bad := json.Unmarshal(out, &report); bad != nil {
		return nil, fmt.Errorf("running countersign check on %s: %w: %w", m.Name, err, bad)
	}
	for _, f := range report.Findings {
		if f.Check == "backups" && strings.Contains(f.What, "tainted and revoked") { // expected after each taint
			file := filepath.Join(w.Dir, "taint.backup")
			if _, err := m.Admin(ctx, w.Bin, "backup", "save", "--force", file); err != nil {
				return nil, fmt.Errorf("saving the backup that check asks for: %w", err)
			}
		} else if f.Severity != "notice" {
			all = append(all, saying{
				m, fmt.Sprintf("countersign check: %s: %s: %s: %s: %s: %s",
					f.Severity, f.Check, f.Where, f.What, f.Todo, f.Command),
				f.Severity == "error",
			})
		}
	}
	return all, nil
}

// tended reports that an operator acted, after which the cluster must become healthy again.
type tended struct{ what string }

func (t *tended) Error() string { return "an operator saw to " + t.what }

// mind reads the warnings and applies the operator's fixes. Every due concern must have a warning, and every warning an
// open concern.
func (w *world) mind(ctx context.Context) (patient, error) {
	said, err := w.hears(ctx)
	if err != nil {
		return patient{}, err
	}
	now := w.now()
	for _, c := range w.edges.concerns {
		if c.mended {
			continue
		}
		about := slices.DeleteFunc(slices.Clone(said), func(s saying) bool { return !c.says.MatchString(s.text) })
		switch {
		case c.named:
		case len(about) > 0:
			w.judge(c, about, now)
		case now.Before(c.due):
			continue
		case c.silent.IsZero():
			c.silent = time.Now()
			fallthrough
		case time.Since(c.silent) < nameTime:
			return patient{}, fmt.Errorf("no member names %s", c.what)
		default:
			w.edges.warnings.late++
			w.say("      WRONG: no member has named %s for %v", c.what, nameTime)
		}
		c.named = true
		if c.mend == nil {
			continue
		}
		if err := c.mend(ctx); err != nil {
			return patient{}, fmt.Errorf("seeing to %s: %w", c.what, err)
		}
		c.mended = true
		return patient{}, &tended{c.what}
	}
	for _, s := range said {
		about := func(mended bool) bool {
			return slices.ContainsFunc(w.edges.concerns, func(c *concern) bool {
				return c.mended == mended && c.says.MatchString(s.text)
			})
		}
		if !about(false) && (s.status || about(true)) {
			return patient{machine: s.by}, fmt.Errorf("%s needs care: %s", s.by.Name, s.text)
		}
	}
	return patient{}, nil
}

// judge counts a warning: whether it came in time, and says what to do.
func (w *world) judge(c *concern, about []saying, now time.Time) {
	n := &w.edges.warnings
	useful := slices.IndexFunc(about, func(s saying) bool { return todo.MatchString(s.text) })
	switch {
	case useful < 0:
		n.late++
		w.say("      WRONG: it is said of %s, and no command nor setting is named: %s", c.what, about[0].text)
	case c.hurts.IsZero() || now.Before(c.hurts):
		n.inTime++
		w.say("      %s says of %s: %s", about[useful].by.Name, c.what, about[useful].text)
	case c.silent.IsZero():
		n.unseen++
		w.say("      %s ended while all machines were off: %s", c.what, about[useful].text)
	default:
		n.late++
		w.say("      WRONG: %s was named after it had ended", c.what)
	}
}
