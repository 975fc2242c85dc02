package secrets

import (
	"fmt"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/workloadapi/secrets"
)

// The actions of --on-change. A signal is written as signal:NAME.
const (
	actionWarn   = "warn"
	actionExit   = "exit"
	actionNone   = "none"
	actionSignal = "signal"
)

// reaction is what --on-change says for one or more secrets. Changes that come together cause it only once.
type reaction struct {
	action string
	signal unix.Signal // with actionSignal
	spread spreader
}

func (r *reaction) reachesProgram() bool { return r.action == actionExit || r.action == actionSignal }

// SetOnChange takes the values of --on-change, which have the form ACTION or NAME=ACTION.
func (f *Flags) SetOnChange(values []string) {
	f.OnChange, f.OnChangeOf = actionWarn, nil
	for _, value := range values {
		if strings.Contains(value, "=") {
			f.OnChangeOf = append(f.OnChangeOf, value)
		} else {
			f.OnChange = value
		}
	}
}

// parseReactions gives each secret its reaction.
func (s *Supply) parseReactions() error {
	s.reactions = map[string]*reaction{}
	names := secrets.NewSet(slices.Concat(s.inEnv, s.inFiles)).Names()
	for _, text := range s.flags.OnChangeOf {
		name, action, _ := strings.Cut(text, "=")
		if !slices.Contains(names, name) {
			return fmt.Errorf("%w: --on-change names %q, which is not one of the program's secrets. Write the name "+
				"of a secret from --secret, --secret-file or a template, without #FIELD", identity.ErrInvalid, name)
		}
		if s.reactions[name] != nil {
			return fmt.Errorf("%w: --on-change names the secret %s twice. Give it one action",
				identity.ErrInvalid, name)
		}
		r, err := s.reactionFor(action)
		if err != nil {
			return err
		}
		s.reactions[name] = r
	}

	others, err := s.reactionFor(s.flags.OnChange)
	if err != nil {
		return err
	}
	for _, name := range names {
		if s.reactions[name] == nil {
			s.reactions[name] = others
		}
	}
	return nil
}

// reactionFor parses an action. If another secret has the same one, it returns that secret's reaction.
func (s *Supply) reactionFor(text string) (*reaction, error) {
	r := &reaction{action: text, spread: newSpreader(s.flags.Spread, text == actionExit)}
	if name, ok := strings.CutPrefix(text, actionSignal+":"); ok {
		r.action, r.signal = actionSignal, unix.SignalNum("SIG"+strings.TrimPrefix(strings.ToUpper(name), "SIG"))
	}
	if r.signal == 0 && !slices.Contains([]string{actionWarn, actionExit, actionNone}, text) {
		return nil, fmt.Errorf("%w: --on-change %q must be warn, exit, none, or a signal such as signal:HUP",
			identity.ErrInvalid, text)
	}

	for _, other := range s.reactions {
		if other.action == r.action && other.signal == r.signal {
			return other, nil
		}
	}
	return r, nil
}

// distinctReactions lists each reaction once, in the order of the flags that name the secrets.
func (s *Supply) distinctReactions() (all []*reaction) {
	for _, it := range slices.Concat(s.inEnv, s.inFiles) {
		if r := s.reactions[it.Name]; !slices.Contains(all, r) {
			all = append(all, r)
		}
	}
	return all
}

// act stops or signals the program because of a change of the secret with this name.
func (s *Supply) act(name string) {
	switch r := s.reactions[name]; r.action {
	case actionSignal:
		s.order(r.signal)
	case actionExit:
		s.stop("secret " + name + " has changed")
	}
}
