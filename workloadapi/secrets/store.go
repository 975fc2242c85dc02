// Package secrets delivers secrets to the workloads of a node: on the Workload API's sockets, and as files.
//
// The agent decides nothing. Each read goes to a member with the workload's evidence. The Store remembers the last
// answer for each workload and name, in memory only. It does so to share one database login among a workload's callers,
// and to bridge an outage of the members. docs/dev/SECRETS.md has the hops.
package secrets

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	nodev1 "countersign.io/countersign/api/node/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/retry"
)

// MaxNames is how many names one stream, volume or program may follow.
const MaxNames = 64

// Source connects to the members. *agent.Agent implements it, and describes the methods.
type Source interface {
	Identify(ctx context.Context, attest attestor.Func) (key string, u *identity.Update, err error)
	Ask(ctx context.Context, attest attestor.Func, since uint64, once bool, slow time.Duration,
		ask func(context.Context, grpc.ClientConnInterface, *workloadv1.Evidence) (uint64, error)) error
	AskWithProofs(ctx context.Context, svids []identity.X509SVID, since uint64,
		ask func(context.Context, grpc.ClientConnInterface, []*nodev1.Proof) (uint64, error)) error
	WithMembers(ctx context.Context, away func(error), use func(context.Context, grpc.ClientConnInterface))
	// CountReread must not wait for a disk or the network.
	CountReread(reader *identity.X509SVID, name string, version uint64, once bool)
}

// quota bounds what is held and asked, for one SPIFFE ID or for all. A workload's key would not do as the account,
// because a user can make any number of them.
type quota struct{ entries, bytes, calls int }

// account counts against a quota. Store.mu guards the numbers.
type account struct {
	id                    string
	limit                 quota
	entries, bytes, users int
	calls                 chan struct{} // a semaphore
}

func newAccount(id string, q quota) *account {
	return &account{id: id, limit: q, calls: make(chan struct{}, q.calls)}
}

// Store holds the secrets of a node's workloads.
type Store struct {
	source Source
	log    *slog.Logger
	perID  quota
	needed chan struct{} // closed by the first follower
	edited retry.Signal  // the followed names have changed
	checks chan struct{} // a semaphore for checkHeld

	heldChanged  retry.Signal  // see holders.go
	reportsEnded chan struct{} // closed by ReportHeld

	mu       sync.Mutex
	keepers  map[*keeper]struct{}
	entries  map[entryKey]*entry
	followed map[string]map[*entry]struct{} // by name
	accounts map[string]*account
	privates uint64 // the last entryKey.private
	total    *account
	changes  grpc.ClientConnInterface // that of the stream Changes; nil: there is none
	loggedAt time.Time

	identifying int       // the calls of identifyHolder that are under way
	undecidedAt time.Time // when the last of them failed without a decision
}

// New starts nothing. Without Run, followers hear of no changes.
func New(source Source, log *slog.Logger) *Store {
	return &Store{
		source: source, log: log, needed: make(chan struct{}), edited: retry.NewSignal(),
		heldChanged: retry.NewSignal(), reportsEnded: make(chan struct{}), keepers: map[*keeper]struct{}{},
		checks:  make(chan struct{}, maxChecks),
		perID:   quota{entries: 1024, bytes: 16 << 20, calls: 8},
		total:   newAccount("all workloads", quota{entries: 16384, bytes: 64 << 20, calls: 32}),
		entries: map[entryKey]*entry{}, followed: map[string]map[*entry]struct{}{}, accounts: map[string]*account{},
	}
}

// caller is a workload with a live identity.
type caller struct {
	key    string
	attest attestor.Func
	isPod  bool
	ids    []string
	svids  []identity.X509SVID // of ids
	until  time.Time           // when its last SVID ends
}

func (s *Store) identify(ctx context.Context, attest attestor.Func) (caller, error) {
	isPod := false
	key, u, err := s.source.Identify(ctx, func(ctx context.Context) (*attestor.Workload, error) {
		w, err := attest(ctx)
		isPod = w != nil && (len(w.Evidence.Token) > 0 || w.Evidence.Pod != "")
		return w, err
	})
	if err != nil {
		return caller{}, err
	}
	if len(u.SVIDs) == 0 {
		return caller{}, fmt.Errorf("%w: no identity is issued for this workload", identity.ErrDenied)
	}
	return caller{key: key, attest: attest, isPod: isPod}.with(u), nil
}

func (c caller) with(u *identity.Update) caller {
	c.ids, c.svids, c.until = nil, u.SVIDs, time.Time{}
	for i := range u.SVIDs {
		c.ids = append(c.ids, u.SVIDs[i].ID.String())
		if u.SVIDs[i].NotAfter.After(c.until) {
			c.until = u.SVIDs[i].NotAfter
		}
	}
	return c
}

// openAccount returns an account that stays until closeAccount. The caller holds mu, as for all that follow.
func (s *Store) openAccount(id string) *account {
	if s.accounts[id] == nil {
		s.accounts[id] = newAccount(id, s.perID)
	}
	s.accounts[id].users++
	return s.accounts[id]
}

func (s *Store) closeAccount(a *account) {
	if a.users--; a.users == 0 {
		delete(s.accounts, a.id)
	}
}

// charge adds to an account and to the total. Negative numbers give room back.
func (s *Store) charge(own *account, entries, bytes int) {
	for _, a := range []*account{own, s.total} {
		a.entries += entries
		a.bytes += bytes
	}
}

// open finds or makes an entry. Use it, and then call settle.
func (s *Store) open(c caller, name string, private uint64) (*entry, error) {
	key := entryKey{c.key, name, private}
	e := s.entries[key]
	if e == nil {
		a := s.openAccount(c.ids[0])
		if err := s.makeRoom(a, 1, 0); err != nil {
			s.closeAccount(a)
			return nil, err
		}
		e = &entry{
			entryKey: key, account: a, reading: make(chan struct{}, 1),
			demand: demand{followers: map[*follower]struct{}{}},
			reads:  schedule{backoff: retry.Backoff{Min: 250 * time.Millisecond, Max: 30 * time.Second}},
		}
		s.entries[key] = e
		s.charge(a, 1, 0)
	}
	e.touch(c)
	return e, nil
}

// makeRoom drops the idle entries that were used longest ago, until the additions fit.
func (s *Store) makeRoom(own *account, entries, bytes int) error {
	for _, a := range []*account{own, s.total} {
		for a.entries+entries > a.limit.entries || a.bytes+bytes > a.limit.bytes {
			var oldest *entry
			for _, e := range s.entries {
				if e.idle() && (a == s.total || e.account == a) && (oldest == nil || e.used.Before(oldest.used)) {
					oldest = e
				}
			}
			if oldest == nil {
				return fmt.Errorf("%w: the agent has reached its limit of %d secrets or %d MiB for %s. Watch fewer "+
					"secrets",
					identity.ErrExhausted, a.limit.entries, a.limit.bytes>>20, a.id)
			}
			s.drop(oldest)
		}
	}
	return nil
}

func (s *Store) drop(e *entry) {
	s.set(e, nil, nil)
	if e.timer != nil {
		e.timer.Stop()
	}
	delete(s.entries, e.entryKey)
	s.charge(e.account, -1, 0)
	s.closeAccount(e.account)
}

// set replaces the entry's secret, or withdraws it.
func (s *Store) set(e *entry, secret *secretv1.Secret, withdrawn error) {
	s.charge(e.account, 0, len(secret.GetValue())-len(e.secret.GetValue()))
	e.replace(secret, withdrawn)
	e.wake()
}

// Expired is the reason for withdrawing a value at its expiry.
func Expired(name string, at time.Time) error {
	return fmt.Errorf("%w: secret %s expired at %s by this node's clock", identity.ErrNotFound, name,
		at.UTC().Format(time.RFC3339))
}

// expire withdraws a value whose time is over. All who hand out a value call it first, and do not rely on the timer.
func (s *Store) expire(e *entry) {
	if e.secret != nil && e.expires.Passed() {
		s.set(e, nil, Expired(e.name, api.TimeFromWire(e.secret.ExpiresAt)))
		e.reads.request()
	}
}

// settle does what the entry's phase calls for, and sets the timer for when time may change the phase.
func (s *Store) settle(e *entry) {
	if s.entries[e.entryKey] != e {
		return
	}
	s.expire(e)
	wait := e.expires.Wait()
	switch e.phase() {
	case phaseObsolete:
		s.drop(e)
		return
	case phaseCached: // no hurry, because nobody gets the value without a check
		wait = min(e.expires.left(), e.idleEnd.left())
	case phaseBusy: // whoever reads calls settle afterwards
	case phaseCurrent:
		wait = min(wait, e.refresh.Wait())
	case phaseBackingOff:
		wait = min(wait, e.reads.pauseLeft())
	case phaseDue:
		for f := range e.followers { // any will do: they are one workload
			e.reads.running = true
			go s.readFor(f, f.caller, e)
			break
		}
	}
	if e.timer != nil {
		e.timer.Reset(wait)
		return
	}
	e.timer = time.AfterFunc(wait, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.settle(e)
	})
}

// Passing reports whether an error is no decision about the workload, so that it may keep what it has.
func Passing(err error) bool {
	return errors.Is(err, identity.ErrUnavailable) || errors.Is(err, identity.ErrExhausted) ||
		errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled)
}

// undecided makes a fault of the agent itself, such as a failed system call, into a Passing error.
func undecided(err error) error {
	if api.Code(err) == codes.Internal {
		return fmt.Errorf("%w: %v", identity.ErrUnavailable, err)
	}
	return err
}
