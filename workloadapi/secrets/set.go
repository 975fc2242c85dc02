package secrets

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"time"

	"countersign.io/countersign/api"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secrettemplate"
)

// Item puts a selected value under a key, such as the name of a file or a variable.
type Item struct {
	Selector
	Key string

	// Placeholder is set if the value goes into a template. The Set must have an item for each of its placeholders.
	Placeholder *secrettemplate.Placeholder
}

// Set is a consumer's copy of some secrets. It withdraws them by itself when they expire, also while nobody feeds it.
// The items of one name change together, and so are always of one version. It is not safe for concurrent use.
type Set struct {
	items    []Item
	values   map[string][]byte   // by key
	expires  map[string]Deadline // by name, of those that are held
	leases   map[string]string   // by name, of the logins among those
	receipts map[string]string   // by name, of the others
	why      map[string]error    // by name, of those that are not held
	until    Deadline            // the end of the workload's last SVID
	edits    int                 // counts the changes of all but why
}

// NewSet returns a Set that holds nothing yet.
func NewSet(items []Item) *Set {
	return &Set{
		items: items, values: map[string][]byte{}, expires: map[string]Deadline{}, leases: map[string]string{},
		receipts: map[string]string{}, why: map[string]error{},
	}
}

// Names lists the secrets that the items need.
func (s *Set) Names() (names []string) {
	for _, it := range s.items {
		names = append(names, it.Name)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// Values returns the values by key. They must not be modified.
func (s *Set) Values() map[string][]byte {
	values := maps.Clone(s.values)
	for _, t := range s.templates() {
		if text, complete := t.Render(s.values); complete {
			values[t.Key] = text
		}
	}
	return values
}

// Leases returns the IDs of the logins that are held, by name, for Request.Have.
func (s *Set) Leases() map[string]string { return maps.Clone(s.leases) }

// Request returns the watch that feeds the Set, and lets it keep what it has.
func (s *Set) Request() Request {
	req := Request{Names: s.Names(), Have: s.Leases(), Receipts: maps.Clone(s.receipts), MergesCA: true}
	for _, it := range s.items {
		req.Uses = append(req.Uses, it.use())
	}
	return req
}

// mergeCA gives a login that the Set already has its current certificates.
func (s *Set) mergeCA(st State) {
	for _, it := range s.items {
		old, held := s.values[it.Key]
		if it.Name != st.Name || !held {
			continue
		}
		if value := it.WithCA(old, st.Secret.Ca); !bytes.Equal(value, old) {
			s.values[it.Key] = value
			s.edits++
		}
	}
}

// Apply takes the state of a name. It keeps what it has if the state is no decision.
func (s *Set) Apply(st State) {
	if !st.Until.IsZero() && !s.until.wall.Equal(st.Until) {
		s.until = At(st.Until)
		s.edits++
	}
	if st.Secret == nil {
		if _, held := s.expires[st.Name]; !held || !Passing(undecided(st.Err)) {
			s.withdraw(st.Name, st.Err)
		}
		return
	}
	end, made := api.TimeFromWire(st.Secret.ExpiresAt), api.TimeFromWire(st.Secret.CreatedAt)
	if st.confirms() {
		if s.leases[st.Name] != st.Secret.Id {
			s.withdraw(st.Name, fmt.Errorf("%w: the workload's temporary database credentials are no longer current. "+
				"Request the secret again to get new credentials", identity.ErrUnavailable))
		} else if end.After(s.expires[st.Name].wall) { // it was extended
			s.expires[st.Name] = s.expires[st.Name].moved(end, made)
			s.edits++
		}
		s.mergeCA(st)
		s.Expire()
		return
	}
	for _, it := range s.items {
		if it.Name != st.Name {
			continue
		}
		value, err := it.pickUsable(st.Secret.Value)
		if err != nil {
			s.withdraw(st.Name, err)
			return
		}
		if old, ok := s.values[it.Key]; !ok || !bytes.Equal(old, value) {
			s.values[it.Key] = value
			s.edits++
		}
		was := s.expires[st.Name]
		s.expires[st.Name] = was.moved(end, made)
		if s.expires[st.Name] != was {
			s.edits++
		}
		if isLogin(st.Name) && s.leases[st.Name] != st.Secret.Id {
			s.leases[st.Name] = st.Secret.Id
			s.edits++
		}
		if s.receipts[st.Name] != st.Secret.Receipt {
			s.receipts[st.Name] = st.Secret.Receipt
			s.edits++
		}
		delete(s.why, st.Name)
	}
	s.Expire()
}

// Fail applies an error to all names.
func (s *Set) Fail(err error) {
	for _, name := range s.Names() {
		s.Apply(State{Name: name, Err: err})
	}
}

func (s *Set) withdraw(name string, why error) {
	if _, held := s.expires[name]; held {
		s.edits++
	}
	delete(s.expires, name)
	delete(s.leases, name)
	delete(s.receipts, name)
	s.why[name] = why
	for _, it := range s.items {
		if it.Name == name {
			delete(s.values, it.Key)
		}
	}
}

// Expire withdraws what has expired, and returns when to call it again.
func (s *Set) Expire() time.Duration {
	wait := never
	for name, end := range s.expires {
		switch {
		case end.Passed():
			s.withdraw(name, Expired(name, end.wall))
		case s.until.Passed():
			s.withdraw(name, fmt.Errorf("%w: the workload's last SVID has expired", identity.ErrDenied))
		default:
			wait = min(wait, end.Wait(), s.until.Wait())
		}
	}
	return wait
}

// Why returns the reason why a name is not held, or nil.
func (s *Set) Why(name string) error {
	if _, held := s.expires[name]; held {
		return nil
	}
	if s.why[name] == nil {
		return fmt.Errorf("secret %s: %w: no answer yet", name, identity.ErrUnavailable)
	}
	return fmt.Errorf("secret %s: %w", name, s.why[name])
}

// Missing returns nil if all names are held. It prefers a reason that is not Passing.
func (s *Set) Missing() (err error) {
	for _, name := range s.Names() {
		if why := s.Why(name); why != nil && (err == nil || Passing(err) && !Passing(why)) {
			err = why
		}
	}
	return err
}
