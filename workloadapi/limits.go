package workloadapi

import (
	"cmp"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"countersign.io/countersign/identity"
)

// Quota is how much may be held at one time.
type Quota struct {
	Connections int
	Streams     int // calls under way, also those whose request has not come
}

// Limits bound the resources that callers hold and the work that they cause.
//
// In a pod, a caller is a container, identified by its control group. Once a connection is attested, it also counts
// against its user's processes in the whole pod. It does not count against the pod alone: no member has yet verified
// that the process belongs to the pod that its control group names, so anyone who may create control groups could
// exhaust another pod's quota.
//
// Outside of pods, a caller is one service or session of one user, so that none can starve the user's others.
//
// Every caller also counts against its user. Creating many control groups therefore gains little, and no user, not even
// root, can take everything. The same uid inside and outside of pods counts as two users. A control group with many
// users gets no more than one user does, so changing the uid gains nothing either.
//
// A private socket (see Private) is one caller. Total bounds all private sockets together, separately from the public
// socket.
//
// Zero fields mean DefaultLimits.
type Limits struct {
	Caller, User, Total Quota
	// CallsPerSecond is one caller's rate and burst of small calls. Beyond it, the caller's connections are read more
	// slowly, new ones too. 1 KiB received counts as one call, a new connection as ten, and a call that the Source
	// refuses as fifty.
	CallsPerSecond int
}

// DefaultLimits suits a node of some hundred pods. In the worst case one caller holds some 10 MiB.
func DefaultLimits() Limits {
	return Limits{
		Caller:         Quota{Connections: 64, Streams: 256},
		User:           Quota{Connections: 1024, Streams: 4096},
		Total:          Quota{Connections: 2048, Streams: 8192},
		CallsPerSecond: 4000,
	}
}

// The units of work. An ordinary call is a call, three reads and some 200 bytes, which makes workPerCall.
const (
	workPerCall  = 16
	workOfCall   = 10
	workOfRead   = 1 // otherwise reads of single bytes would be free
	bytesPerWork = 64
	workOfConn   = 10 * workPerCall
	// Unlike an identity, a refusal is not cached, so each one can make a member verify evidence. A burst covers 80
	// refusals, so a workload that asks before its identity exists is not slowed.
	workOfRefusal = 50 * workPerCall
	// minCharge is how much work a connection collects before it pays and waits. If every read waited, a slowed
	// caller's closed connections would fill its quota while they wait to read that the client has left. workOfConn
	// must be larger, so that the first read waits, and covers what is unpaid at the end.
	minCharge = 4 * workPerCall

	// reserved is how many connections and streams a private socket may have, however many the others hold.
	reserved = 8

	filesPerConn = 3 // the socket and what an attestor.Peer holds
)

func (l Limits) withDefaults() (Limits, error) {
	d := DefaultLimits()
	for _, f := range []struct {
		v   *int
		def int
	}{
		{&l.Caller.Connections, d.Caller.Connections}, {&l.Caller.Streams, d.Caller.Streams},
		{&l.User.Connections, d.User.Connections}, {&l.User.Streams, d.User.Streams},
		{&l.Total.Connections, d.Total.Connections}, {&l.Total.Streams, d.Total.Streams},
		{&l.CallsPerSecond, d.CallsPerSecond},
	} {
		if *f.v < 0 {
			return l, fmt.Errorf("%w: a Workload API limit is %d, but must not be negative", identity.ErrInvalid, *f.v)
		}
		*f.v = cmp.Or(*f.v, f.def)
	}
	return l, nil
}

// kind is a counted resource. It indexes account.held and selects a limit of a Quota.
type kind int

const (
	connections kind = iota
	streams
	kinds
)

func (q Quota) limit(k kind) int { return [kinds]int{q.Connections, q.Streams}[k] }

func (k kind) String() string { return [kinds]string{"connections", "streams"}[k] }

// account counts the resources of one caller, one user, or all callers together. admission.mu guards all fields except
// work.
type account struct {
	key    string
	held   [kinds]int
	work   *rate.Limiter // only for callers and control groups
	idleAt time.Time     // when it last became idle
}

func (s *account) idle() bool { return s.held == [kinds]int{} }

// holder lists the accounts that a resource is charged to: the caller, its user, the total, the original caller if
// attestation moved the connection to a pod, and, outside of pods, the control group. Without the last two, a
// container's root could become many callers by changing its uid.
type holder [5]*account

// admission enforces the Limits. All callers share its lock, so nothing but counting is done under it.
type admission struct {
	limits   Limits
	log      *slog.Logger
	logLimit rate.Sometimes // a flood must not become a flood of log lines

	mu           sync.Mutex
	total        account
	privateTotal account             // of all private sockets together
	accounts     map[string]*account // callers and users by key; see dropIdleAccounts
	sweep        int                 // the number of accounts at which idle ones are dropped
	conns        map[*conn]struct{}
}

func newAdmission(l Limits, log *slog.Logger) *admission {
	return &admission{
		limits: l, log: log, total: account{key: "all callers"}, privateTotal: account{key: "all volumes"},
		logLimit: rate.Sometimes{Interval: 10 * time.Second},
		accounts: map[string]*account{}, sweep: 1024, conns: map[*conn]struct{}{},
	}
}

// open admits a connection, or says why not.
func (a *admission) open(c *conn, who caller) error {
	return a.count(func() error {
		h := holder{a.account(who.key, a.limits.CallsPerSecond), a.account(who.user(), 0), &a.total}
		if who.group != "" {
			h[4] = a.account(who.group, a.limits.CallsPerSecond*usersOfGroup)
		}
		if err := a.acquireLocked(h, connections); err != nil {
			return err
		}
		c.holder = h
		a.conns[c] = struct{}{}
		return nil
	})
}

// openPrivate admits a connection to a private socket. The socket's own limit always applies. The limit of all private
// sockets applies only beyond the socket's reserve, so that no socket can starve another.
func (a *admission) openPrivate(c *conn, key string) error {
	return a.count(func() error {
		h := holder{a.account(key, a.limits.CallsPerSecond), nil, &a.privateTotal}
		if err := a.acquireLocked(h, connections); err != nil {
			return err
		}
		c.holder = h
		a.conns[c] = struct{}{}
		return nil
	})
}

// close releases an admitted connection.
func (a *admission) close(c *conn) {
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.conns, c)
	a.releaseLocked(c.holder, connections)
}

// moveToPod charges the connection to the pod that attestation on this node found. Calls in progress stay charged to
// their original accounts.
func (a *admission) moveToPod(c *conn, uid string) error {
	return a.count(func() error {
		key := "pod:" + uid + " " + c.holder[1].key
		if _, open := a.conns[c]; !open || c.holder[0].key == key {
			return nil
		}
		to := a.account(key, a.limits.CallsPerSecond)
		if to.held[connections] >= a.limits.Caller.Connections {
			return overLimit(to, connections)
		}
		to.held[connections]++
		if c.holder[3] == nil {
			c.holder[3] = c.holder[0]
		} else {
			a.releaseLocked(holder{c.holder[0]}, connections)
		}
		c.holder[0] = to
		return nil
	})
}

// hold charges one resource to the connection's caller. Pass the returned holder to release.
func (a *admission) hold(c *conn, k kind) (h holder, err error) {
	err = a.count(func() error {
		h = c.holder
		return a.acquireLocked(h, k)
	})
	return h, err
}

// count runs f under the lock. If f reaches a limit, count logs that after unlocking.
func (a *admission) count(f func() error) error {
	a.mu.Lock()
	err := f()
	a.mu.Unlock()
	if err != nil {
		a.logLimit.Do(func() { a.log.Warn("a limit of the Workload API is reached", "error", err) })
	}
	return err
}

// overLimit returns the error for shed load. It maps to Unavailable (Workload Endpoint section 6), so that clients
// retry.
func overLimit(s *account, what kind) error {
	return fmt.Errorf("%w: too many %s from %s on the Workload API. Close some, or try again later",
		identity.ErrUnavailable, what, s.key)
}

func (a *admission) release(h holder, k kind) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.releaseLocked(h, k)
}

// chargeWork charges work to the connection's caller and returns how long the caller should wait. It also charges the
// original caller, because that account pays for the next connection.
func (a *admission) chargeWork(c *conn, work int) (wait time.Duration) {
	a.mu.Lock()
	payers := [3]*account{c.holder[0], c.holder[3], c.holder[4]}
	a.mu.Unlock()
	now := time.Now()
	for _, s := range payers {
		if s != nil {
			wait = max(wait, s.work.ReserveN(now, min(work, s.work.Burst())).DelayFrom(now))
		}
	}
	return wait
}

func (a *admission) acquireLocked(h holder, k kind) error {
	for i, q := range [5]Quota{a.limits.Caller, a.limits.User, a.limits.Total, a.limits.Caller, a.limits.User} {
		if i == 2 && h[1] == nil && h[0].held[k] < reserved {
			continue
		}
		if h[i] != nil && h[i].held[k] >= q.limit(k) {
			return overLimit(h[i], k)
		}
	}
	for _, s := range h {
		if s != nil {
			s.held[k]++
		}
	}
	return nil
}

func (a *admission) releaseLocked(h holder, k kind) {
	for _, s := range h {
		if s == nil {
			continue
		}
		if s.held[k]--; s.idle() {
			s.idleAt = time.Now()
		}
	}
}

// usersOfGroup is the call rate of a control group outside of pods, as a multiple of CallsPerSecond.
const usersOfGroup = 16

// account finds or creates an account. callsPerSecond is 0 for an account without a rate limit.
func (a *admission) account(key string, callsPerSecond int) *account {
	if s := a.accounts[key]; s != nil {
		return s
	}
	if len(a.accounts) >= a.sweep {
		a.dropIdleAccounts()
	}
	s := &account{key: key, idleAt: time.Now()}
	if callsPerSecond > 0 {
		n := workPerCall * callsPerSecond
		s.work = rate.NewLimiter(rate.Limit(n), max(n, workOfConn))
	}
	a.accounts[key] = s
	return s
}

// dropIdleAccounts drops the accounts that hold nothing and whose token bucket has refilled. If it dropped them
// earlier, a caller could evade its rate limit by reconnecting. Doubling the threshold amortizes the cost.
func (a *admission) dropIdleAccounts() {
	now := time.Now()
	for key, s := range a.accounts {
		refilled := s.idleAt.Add(time.Second)
		if s.work != nil { // refusals may have left the bucket deep in debt
			if debt := -s.work.TokensAt(s.idleAt); debt > 0 {
				refilled = refilled.Add(time.Duration(debt / float64(s.work.Limit()) * float64(time.Second)))
			}
		}
		if s.idle() && refilled.Before(now) {
			delete(a.accounts, key)
		}
	}
	a.sweep = max(1024, 2*len(a.accounts))
}

// closeConns closes the connections that match.
func (a *admission) closeConns(match func(*conn) bool) {
	a.mu.Lock()
	out := slices.Collect(maps.Keys(a.conns))
	a.mu.Unlock()
	for _, c := range out {
		if match(c) {
			c.Close()
		}
	}
}
