package databases

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/store"
	"countersign.io/countersign/store/storetest"
)

const web = "spiffe://example.org/web"

// world is a Service on the real store, with made-up neighbours and servers, in a synctest bubble.
type world struct {
	*Service
	t     *testing.T
	state *storetest.State
	began time.Time

	mu       sync.Mutex // guards what follows
	values   map[string]stored
	servers  map[string]*server // by address
	fault    func(step string) (lost, late error)
	skew     time.Duration
	doubt    error
	ids      []string
	denied   bool
	banned   error
	podEnded bool
	askAgain string
}

type stored struct{ value, version string }

type server struct {
	password string
	down     bool
	logins   map[string]bool // whether each has its rights
	tried    []string        // passwords
	svid     string          // the SPIFFE ID that it presents, if any

	owner      string // the login that cannot be retired
	extendedTo time.Time
	handedOver bool
	readOnly   bool

	busy, searched bool // for orphaned sessions
	full           bool
	madeAsGroup    bool // the last login
	compareErr     error
	advice         []dblogin.Advice

	difference  dblogin.Difference // of every login
	uncopyable  bool
	account     dblogin.Account // of every login
	connections int             // the last limit that was set
}

type decider struct {
	*storetest.State
	w *world
}

func (d decider) DecideSecret([]string, string, secret.Capability) secret.Decision {
	defer d.w.lock()()
	return secret.Decision{Allowed: !d.w.denied}
}

type watchers struct{ *world }

func (w watchers) Apply(c []identity.Change) { w.set(func() { w.askAgain = c[0].Secret }) }

func (w *world) lock() func() { w.mu.Lock(); return w.mu.Unlock }

func (w *world) set(edit func()) { defer w.lock()(); edit() }

func inWorld(t *testing.T, test func(*testing.T, *world)) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{
			t: t, state: storetest.New(t, spiffeid.RequireTrustDomainFromString("example.org"), store.Level),
			values: map[string]stored{}, servers: map[string]*server{}, ids: []string{web}, began: time.Now(),
		}
		w.Service = New(Config{
			Self: peers.Self{Now: w.now, Log: slog.New(slog.DiscardHandler)}, State: decider{w.state, w},
			Secrets: watchers{w}, Clock: w, Open: w.open, Note: func(string, audit.Event) {},
			ExpectedIDs: func([]identity.Selector) ([]string, time.Time, bool) {
				defer w.lock()()
				return w.ids, time.Time{}, true
			},
			CheckHolder: func(authn.Principal, authn.Door) error { defer w.lock()(); return w.banned },
			PodEnded:    func(context.Context, *kube.Claims) (bool, error) { defer w.lock()(); return w.podEnded, nil },
		})
		w.must(w.add("shop", "a:1", nil))
		test(t, w)
	})
}

func (w *world) lead() {
	var wg sync.WaitGroup
	wg.Go(func() { w.state.Watch(w.t.Context(), w.Apply) })
	wg.Go(func() { w.RunLeader(w.t.Context()) })
	w.t.Cleanup(wg.Wait)
	w.pass(time.Second)
}

func (w *world) pass(d time.Duration) { time.Sleep(d); synctest.Wait() }

func (w *world) must(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

func (w *world) add(name, address string, edit func(*adminv1.AddDatabaseRequest)) error {
	w.set(func() {
		if w.servers[address] == nil {
			w.servers[address] = &server{password: "first", logins: map[string]bool{}}
		}
	})
	req := &adminv1.AddDatabaseRequest{Password: []byte("first"), Database: &adminv1.Database{
		Name: name, Engine: dblogin.PostgreSQL, Address: address, Database: "d", User: "u", Group: "g",
		MaxLogins: 4, MaxLoginsPerIdentity: 3,
	}}
	if edit != nil {
		edit(req)
	}
	_, err := w.AddDatabase(w.t.Context(), req)
	return err
}

func grant(name string) secrets.Grant {
	return secrets.Grant{Name: "database/" + name, ID: web, Principal: secrets.Principal{
		IDs: []string{web}, Selectors: []identity.Selector{"agent:id:a", "k8s:cluster:c", "k8s:pod-uid:p"},
	}}
}

func (w *world) login(name, have string) *secretv1.Secret {
	w.t.Helper()
	s, _, err := w.Login(w.t.Context(), grant(name), have)
	w.must(err)
	return s
}

// expect checks the number of leases, and that they are exactly the logins.
func (w *world) expect(n int) {
	w.t.Helper()
	defer w.lock()()
	leases, logins := w.state.Leases(""), 0
	for _, s := range w.servers {
		logins += len(s.logins)
	}
	if len(leases) != n || logins != n {
		w.t.Fatalf("%d leases and %d logins, want %d", len(leases), logins, n)
	}
}

func (w *world) now() time.Time { defer w.lock()(); return time.Now().Add(w.skew) }

func (w *world) Uptime() time.Duration { return time.Since(w.began) }

func (w *world) KnownTime(context.Context) (time.Time, error) {
	defer w.lock()()
	return time.Now().Add(w.skew), w.doubt
}

// step runs an effect, unless the fault loses it.
func (w *world) step(name string, effect func() error) error {
	var lost, late error
	unlock := w.lock()
	fault := w.fault
	if unlock(); fault != nil {
		lost, late = fault(name)
	}
	if lost != nil {
		return lost
	}
	defer w.lock()()
	return errors.Join(effect(), late)
}

func (w *world) LoadInternal(name string) ([]byte, string, error) {
	defer w.lock()()
	if v, ok := w.values[name]; ok {
		return []byte(v.value), v.version, nil
	}
	return nil, "", identity.ErrNotFound
}

func (w *world) StoreInternal(_ context.Context, name string, value []byte, old string) (version string, _ error) {
	n, _ := strconv.Atoi(old)
	version = strconv.Itoa(n + 1)
	return version, w.step("store", func() error {
		if w.values[name].version != old {
			return secret.ErrConflict
		}
		w.values[name] = stored{string(value), version}
		return nil
	})
}

func (*world) CheckUnknownNames([]identity.Selector, string, secret.Capability) error { return nil }

func (w *world) DeleteInternal(_ context.Context, name, _ string) error {
	return w.step("delete", func() error { delete(w.values, name); return nil })
}

func (w *world) Record(context.Context, secrets.Grant, audit.Action, ...audit.Detail) (audit.Event, error) {
	return audit.Event{}, w.step("record", func() error { return nil })
}

func (w *world) open(_ context.Context, t dblogin.Target, password string) (Session, error) {
	s := &session{w: w}
	return s, w.step("open", func() error {
		s.server = w.servers[t.Address]
		if s.svid != "" && s.svid != t.ServerID && (t.NeedsID || t.ServerID != "") {
			return &dblogin.ServerIDError{Got: spiffeid.RequireFromString(s.svid), Want: t.ServerID}
		}
		s.tried = append(s.tried, password)
		switch {
		case s.down:
			return errors.New("connection refused")
		case s.full && t.Database != dblogin.MaintenanceDatabase:
			return dblogin.ErrTurnedAway
		case s.password != password:
			return dblogin.ErrPassword
		}
		return nil
	})
}

type session struct {
	*server
	w       *world
	id      string
	asGroup bool
}

func (s *session) do(step string, f func()) error {
	return s.w.step(step, func() error { f(); return nil })
}

func (*session) TryLogin(context.Context) error                      { return nil }
func (*session) CanCreate(context.Context) error                     { return nil }
func (*session) CanEnd(context.Context, []string) error              { return nil }
func (*session) Warnings() []string                                  { return nil }
func (*session) Definers(context.Context) (map[string]string, error) { return nil, nil }
func (*session) Logins(context.Context) ([]string, error)            { return nil, errors.ErrUnsupported }

// SeesClaim takes each address for a server of its own.
func (*session) SeesClaim(context.Context, string) (bool, error) { return false, nil }

func (s *session) Close()                      {}
func (s *session) Lock(context.Context) error  { return s.do("lock", func() {}) }
func (s *session) Probe(context.Context) error { return s.do("probe", func() {}) }
func (s *session) Claim(_ context.Context, id string) error {
	return s.do("claim", func() { s.id = id })
}
func (s *session) LockOut(context.Context, string) error { return s.do("lock out", func() {}) }

func (s *session) Disable(_ context.Context, id string) error {
	return s.do("disable", func() {
		if s.logins[id] {
			s.logins[id] = false
		}
	})
}

func (s *session) Extend(_ context.Context, _ string, life time.Duration) error {
	return s.do("extend", func() { s.extendedTo = time.Now().Add(life) })
}

func (s *session) TimeLeft(context.Context) (map[string]time.Duration, error) {
	left := map[string]time.Duration{}
	return left, s.do("time left", func() {
		for id := range s.logins {
			left[id] = max(0, time.Until(s.extendedTo))
		}
	})
}

func (s *session) HandOver(context.Context) (canCreate bool, err error) {
	err = s.do("hand over", func() { s.handedOver, canCreate = true, !s.readOnly })
	return canCreate, err
}

func (s *session) Retire(_ context.Context, id string, _ bool) (waitsFor string, err error) {
	err = s.do("drop "+id, func() {
		if s.owner == id {
			waitsFor = "it owns orders"
		} else {
			delete(s.logins, id)
		}
	})
	return waitsFor, err
}

func (s *session) Create(context.Context, dblogin.Login) error {
	return s.do("create", func() { s.logins[s.id], s.madeAsGroup = true, s.asGroup })
}

func (s *session) Drop(_ context.Context, id string) error {
	return s.do("drop "+id, func() { delete(s.logins, id) })
}

func (s *session) SetPassword(_ context.Context, p string) error {
	return s.do("password", func() { s.password = p })
}

func (s *session) ActAsGroup() error {
	s.asGroup = true
	return nil
}

func (s *session) Compare(context.Context, string) (dblogin.Difference, error) {
	defer s.w.lock()()
	return s.difference, s.compareErr
}

func (s *session) CopySettings(context.Context, string) (remains dblogin.Difference, err error) {
	err = s.do("copy settings", func() {
		if s.uncopyable {
			remains = dblogin.OtherProtectedSetting("log_statement")
		} else {
			s.difference = dblogin.NoDifference
		}
	})
	return remains, err
}

func (s *session) LimitConnections(_ context.Context, _ string, n int) error {
	return s.do("limit connections", func() { s.connections = n })
}

func (s *session) Accounts(_ context.Context, ids []string) (map[string]dblogin.Account, error) {
	defer s.w.lock()()
	all := map[string]dblogin.Account{}
	for _, id := range ids {
		all[id] = s.account
	}
	return all, nil
}

func (s *session) Owners(context.Context) ([]string, error) {
	defer s.w.lock()()
	return []string{s.owner}, nil
}

func (s *session) Inspect(context.Context) (dblogin.Setup, error) {
	defer s.w.lock()()
	return dblogin.Setup{Advice: s.advice, Logins: slices.Sorted(maps.Keys(s.logins))}, nil
}

// crashAt fails the nth step or write, applied or not, and everything after it. It returns whether that has happened.
func (w *world) crashAt(n int, applied bool) (revive func() (crashed bool)) {
	crash := fmt.Errorf("%w: crash", identity.ErrUnavailable)
	fault := func() (lost, late error) {
		switch n--; {
		case n >= 0:
			return nil, nil
		case n == -1 && applied:
			return nil, crash
		}
		return crash, nil
	}
	w.state.Log.Inject(fault)
	w.set(func() { w.fault = func(string) (error, error) { return fault() } })
	return func() bool {
		w.state.Log.Inject(nil)
		w.set(func() { w.fault = nil })
		return n < 0
	}
}

func (w *world) refused(err, kind error, text string) {
	w.t.Helper()
	if !errors.Is(err, kind) || !strings.Contains(err.Error(), text) {
		w.t.Fatalf("got %v, want %v with %q", err, kind, text)
	}
}
