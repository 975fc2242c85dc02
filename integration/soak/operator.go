package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"countersign.io/countersign/integration/cluster"
)

// advice pairs a command that the product suggests with the operator's action.
type advice struct {
	says *regexp.Regexp
	do   func(context.Context, *world, patient) error
}

// needsToken matches an agent's request for a new join token.
var needsToken = regexp.MustCompile(`countersign token create --agent|a new join token, which includes the pin`)

// known returns the advice in matching order, least destructive first.
func known() []advice {
	return []advice{
		{
			regexp.MustCompile(`the upstream CA certificate .* expired at .* renew that certificate`),
			func(_ context.Context, w *world, _ patient) error { return w.renewAbove() },
		},
		{
			regexp.MustCompile(`the upstream CA certificate .* expires at .* renew that certificate`),
			func(ctx context.Context, w *world, _ patient) error {
				return errors.Join(w.renewAbove(), w.replaceAuthorities(ctx))
			},
		},
		{needsToken, func(ctx context.Context, w *world, p patient) error { return w.admitAgain(ctx, p) }},
		{
			regexp.MustCompile(`countersign federation update \S+ --bundle-file`),
			func(ctx context.Context, w *world, _ patient) error { return w.pinPartners(ctx) },
		},
		{
			regexp.MustCompile(`countersign bundle change --kind \S+ --ignore`),
			func(ctx context.Context, w *world, _ patient) error { return w.goOnWithout(ctx, "") },
		},
		{regexp.MustCompile(`countersign bundle rotate --kind`), func(ctx context.Context, w *world, _ patient) error {
			return w.replaceAuthorities(ctx)
		}},
		{regexp.MustCompile(`empty (its |the )?data_dir|countersign cluster remove|countersign token create --server|` +
			`join (it )?(again )?with a new token|join it again|each admits once; make another one|` +
			`works only once\. Create a new token`),
			func(ctx context.Context, w *world, p patient) error { return w.joinAgain(ctx, p.machine) }},
	}
}

// operate reads an unhealthy process's messages and follows their advice. done is false if there is none.
func (w *world) operate(ctx context.Context, p patient) (done bool, err error) {
	name, said := w.reads(ctx, p)
	for _, a := range known() {
		line := lineWith(said, a.says)
		if line == "" {
			continue
		}
		what := name + ": " + a.says.FindString(line)
		w.say("      operator on %s, who read: %s", name, line)
		w.typed[what]++
		return true, a.do(ctx, w, p)
	}
	return false, nil
}

// reads returns a process's health response, and its log since the last start.
func (w *world) reads(ctx context.Context, p patient) (name, said string) {
	switch {
	case p.machine != nil:
		health, ok := ready(ctx, p.machine.Health)
		from := p.machine.offset
		if ok { // earlier startup errors no longer apply
			from = p.machine.latest
		}
		status, _ := p.machine.Admin(ctx, w.Bin, "status")
		return p.machine.Name, logFrom(p.machine.Dir, from) + "\n" + health + "\n" + status
	case p.node != nil:
		health, _ := ready(ctx, p.node.Health)
		return p.node.Name, logFrom(p.node.Dir, p.node.offset) + "\n" + health
	case p.rack != nil:
		ill, _ := p.rack.unwell()
		return p.rack.name, strings.Join(slices.Collect(maps.Values(ill)), "\n")
	}
	return "", ""
}

func logFrom(dir string, offset int) string {
	raw, err := os.ReadFile(filepath.Join(dir, "log"))
	if err != nil || offset > len(raw) {
		return ""
	}
	return string(raw[max(offset, len(raw)-1<<16):])
}

// lineWith returns the newest matching line.
func lineWith(said string, what *regexp.Regexp) string {
	lines := strings.Split(said, "\n")
	for i := len(lines) - 1; i >= 0; i-- {
		if what.MatchString(lines[i]) {
			return lines[i]
		}
	}
	return ""
}

// renewAbove has the upstream sign again, if it cannot.
func (w *world) renewAbove() error {
	if w.edges.upstream.over() {
		return w.edges.upstream.renew()
	}
	return nil
}

// replaceAuthorities rotates each authority. If a rotation is under way, the advice names bundle status, which may show
// an agent that was replaced. A rotation waits a day for it, and moving the clocks does not shorten that.
func (w *world) replaceAuthorities(ctx context.Context) error {
	for _, kind := range []string{"x509", "jwt"} {
		_, err := w.admin(ctx, "bundle", "rotate", "--kind", kind, "--ack-deadline", "10s")
		if err != nil && strings.Contains(err.Error(), "in progress") {
			err = w.goOnWithout(ctx, "connected to")
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// pinPartners is for members that were restored to a time before the partners' present keys.
func (w *world) pinPartners(ctx context.Context) error {
	for _, p := range w.edges.partnersThat(false) {
		if err := p.read(ctx); err != nil {
			return err
		}
	}
	return nil
}

// goOnWithout tells rotations to skip the parties that they wait for with a reason that contains the text.
func (w *world) goOnWithout(ctx context.Context, because string) error {
	out, err := w.admin(ctx, "bundle", "status", "-o", "json")
	if err != nil {
		return err
	}
	var status struct {
		Rotations []struct {
			Kind string
			Gate struct {
				Waiting []struct{ Name, Because string }
			}
		}
	}
	if err := json.Unmarshal([]byte(out), &status); err != nil {
		return fmt.Errorf("reading countersign bundle status: %w", err)
	}
	for _, r := range status.Rotations {
		var ignore []string
		for _, m := range r.Gate.Waiting {
			if strings.Contains(m.Because, because) {
				ignore = append(ignore, "--ignore", m.Name)
			}
		}
		if len(ignore) > 0 {
			args := append([]string{"bundle", "change", "--kind", r.Kind}, ignore...)
			if _, err := w.admin(ctx, args...); err != nil {
				return err
			}
		}
	}
	return nil
}

// joinAgain removes a member for good, and puts a new one of its name into its place.
func (w *world) joinAgain(ctx context.Context, m *machine) error {
	if m == nil {
		return errors.New("nobody to join again")
	}
	cut(m.Process)
	// it may already be removed
	if _, err := w.admin(ctx, "cluster", "remove", m.Name); err != nil &&
		!strings.Contains(err.Error(), "The members are") {
		return err
	}
	if err := w.empty(ctx, m); err != nil {
		return err
	}
	return w.launch(m)
}

// admitAgain gives a new join token to an agent, or to those of a rack that are not ready, and to every other agent
// that asks for one: after the upstream's root was replaced all do, and an operator sees to the fleet, not to one node
// after another.
func (w *world) admitAgain(ctx context.Context, p patient) error {
	if p.node == nil && p.rack == nil {
		return errors.New("no agent to admit again")
	}
	for _, n := range w.nodes {
		if said, ok := ready(ctx, n.Health); n != p.node && (ok || !needsToken.MatchString(said)) {
			continue
		}
		if err := w.admitNode(ctx, n); err != nil {
			return err
		}
	}
	for _, k := range w.racks {
		ill, err := k.unwell()
		if err != nil && k == p.rack {
			return err
		}
		for i, why := range ill {
			if k != p.rack && !needsToken.MatchString(why) {
				continue
			}
			if err := w.admitToRack(ctx, k, i); err != nil {
				return err
			}
		}
	}
	return nil
}

func (w *world) admitNode(ctx context.Context, n *node) error {
	token, err := w.admin(ctx, "token", "create", "--agent")
	if err != nil {
		return err
	}
	if err := os.WriteFile(filepath.Join(n.Dir, "join"), []byte(token), 0o600); err != nil {
		return fmt.Errorf("writing the join token: %w", err)
	}
	cut(n.Process)
	return w.launchAgent(n)
}

// cut ends processes at once, as a power cut does.
func cut(all ...*cluster.Process) {
	for _, p := range all {
		p.Signal(syscall.SIGKILL)
	}
	for _, p := range all {
		<-p.Done()
	}
}
