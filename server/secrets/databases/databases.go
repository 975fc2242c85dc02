// Package databases gives workloads logins in databases, and ends them.
//
// Any member makes a login (logins.go) and extends it (extend.go), also for Vault clients (clients.go, changes.go).
// The leader marks the leases that must end (judge.go, endings.go). For each database it ends the marked ones
// (sweep.go), and hands over what the others create (handover.go). It also recovers extensions that the cluster has
// lost (lost.go), and finds logins that the database has lost (missing.go). The operators' calls are in add.go,
// rotate.go, resume.go and admin.go, and the advice on a database's set-up is in inspect.go. A database that serves one
// of our SVIDs follows our roots (roots.go).
package databases

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/calls/authn"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/calls/state"
	"countersign.io/countersign/server/secrets"
	"countersign.io/countersign/server/secrets/databases/internal/renewals"
)

// Config is what a Service needs.
type Config struct {
	peers.Self
	State   State
	Secrets Secrets
	Clock   Clock
	// ExpectedIDs is that of issuance.Service.
	ExpectedIDs func([]identity.Selector) (ids []string, until time.Time, decided bool)
	// CheckHolder is authn.Checker.CheckRecords.
	CheckHolder func(authn.Principal, authn.Door) error
	PodEnded    func(context.Context, *kube.Claims) (bool, error) // see kube.Verifier.Ended
	Note        func(kind string, e audit.Event)                  // see audit.Log.Note
	// Open connects to a database; nil: the built-in drivers.
	Open func(ctx context.Context, t dblogin.Target, password string) (Session, error) `part:"optional"`
	// Probes has the state of this member's outside dependencies.
	Probes *probe.Monitor
}

// State is state.Reader with what else this package needs. The rules of server.State apply.
type State interface {
	state.Reader
	// The puts MUST refuse a record whose revision is not the stored one; 0 stands for no record.
	PutDatabase(context.Context, secret.Database) (secret.Database, error)
	PutLease(context.Context, secret.Lease) (secret.Lease, error)
	DeleteDatabase(ctx context.Context, name string) error
	DeleteLease(ctx context.Context, key string) error
}

// Secrets keeps the settings sealed, and records reads. *secrets.Service implements it.
type Secrets interface {
	// LoadInternal MUST wrap identity.ErrNotFound if there is no such value.
	LoadInternal(name string) (value []byte, version string, err error)
	// StoreInternal MUST refuse unless ifVersion is the stored version; empty stands for none.
	StoreInternal(ctx context.Context, name string, value []byte, ifVersion string) (string, error)
	DeleteInternal(ctx context.Context, name, ifVersion string) error
	// Record MUST fail unless the record is durable and the grant still holds.
	Record(context.Context, secrets.Grant, audit.Action, ...audit.Detail) (audit.Event, error)
	// CheckUnknownNames MUST NOT block.
	CheckUnknownNames(sel []identity.Selector, name string, c secret.Capability) error
	// Apply MUST have the watchers of a changed secret ask again, and MUST NOT block.
	Apply([]identity.Change)
}

// Clock is implemented by *clock.Service.
type Clock interface {
	KnownTime(context.Context) (time.Time, error)
	Uptime() time.Duration
}

// Session is a connection as the broker. *dblogin.Session implements it, and has the rules.
type Session interface {
	Claim(ctx context.Context, id string) error
	Create(context.Context, dblogin.Login) error
	Disable(ctx context.Context, id string) error
	Drop(ctx context.Context, id string) error
	Lock(context.Context) error
	Probe(context.Context) error
	SetPassword(ctx context.Context, password string) error
	Close()
	TryLogin(ctx context.Context) error
	CanCreate(ctx context.Context) error
	CanEnd(ctx context.Context, ids []string) error
	SeesClaim(ctx context.Context, id string) (bool, error)
	Logins(ctx context.Context) ([]string, error)
	Warnings() []string
	Extend(ctx context.Context, id string, life time.Duration) error
	TimeLeft(ctx context.Context) (map[string]time.Duration, error)
	LockOut(ctx context.Context, id string) error
	Retire(ctx context.Context, id string, keepRights bool) (string, error)
	HandOver(ctx context.Context) (bool, error)
	ActAsGroup() error
	Compare(ctx context.Context, id string) (dblogin.Difference, error)
	CopySettings(ctx context.Context, id string) (remains dblogin.Difference, err error)
	LimitConnections(ctx context.Context, id string, n int) error
	Accounts(ctx context.Context, ids []string) (map[string]dblogin.Account, error)
	Owners(ctx context.Context) ([]string, error)
	Missing(ctx context.Context, ids []string) ([]string, error)
	EndOrphanedSessions(ctx context.Context) (busy bool, err error)
	Inspect(ctx context.Context) (dblogin.Setup, error)
	Definers(ctx context.Context) (map[string]string, error)
}

// Service is safe for concurrent use.
type Service struct {
	cfg    Config
	wake   retry.Signal // has the leader look at the leases
	warned sync.Map     // the warnings about logins that are in the log already
	marked sync.Map     // the IDs of the leases whose ending Apply has seen, until they are deleted

	renewals *renewals.Tracker
	roots    atomic.Pointer[knownRoots] // see currentRoots

	mu        sync.Mutex               // guards what follows
	creating  map[string]chan struct{} // by database: a slot for each create or extension that is under way
	nextPhase map[string]int           // by database: see newID
	doubts    doubts
}

// New starts nothing.
func New(cfg Config) *Service {
	if cfg.Open == nil {
		cfg.Open = func(ctx context.Context, t dblogin.Target, password string) (Session, error) {
			session, err := dblogin.Open(ctx, t, password)
			if err != nil {
				return nil, err
			}
			return session, nil
		}
	}
	s := &Service{
		cfg: cfg, wake: retry.NewSignal(), creating: map[string]chan struct{}{},
		nextPhase: map[string]int{},
	}
	s.renewals = renewals.New(cfg.State, cfg.Now, func() []*secret.Lease { return s.unextended("") })
	return s
}

// The bounds and defaults of the settings.
const (
	MaxDatabases = 200
	// MaxLeases bounds the leases of all databases, which every member keeps in memory.
	MaxLeases = 50_000

	minTTL, defaultTTL, maxTTL         = 5 * time.Second, time.Hour, 30 * 24 * time.Hour
	defaultConnections, maxConnections = 20, 10_000
	defaultLogins, maxLogins           = 1000, 10_000
	longestAge                         = 366 * 24 * time.Hour
	defaultPerIdentity                 = 100
)

// settings is the value of the internal secret database/NAME. The address is sealed with the password, so the password
// is revealed to no other.
type settings struct {
	dblogin.Target
	Password string `json:"password"`
	// Next is the password of a rotation that has begun. The database has either this one or Password.
	Next        string        `json:"next,omitempty"`
	RotatedAt   time.Time     `json:"rotated_at,omitzero"`
	TTL         time.Duration `json:"ttl"`
	MaxTTL      time.Duration `json:"max_ttl,omitempty"` // 0: the TTL; needs level 6
	Connections int           `json:"connections"`
	MaxLogins   int           `json:"max_logins"`
	PerIdentity int           `json:"max_logins_per_identity"`
	// ActAsGroup needs level 7: see dblogin.Session.ActAsGroup.
	ActAsGroup bool `json:"act_as_group,omitempty"`
	// Changed says that leases without a stamp may have been made with other settings: see outdates.
	Changed bool `json:"changed,omitempty"`
	// Harmless lists the changes after which Vault clients keep their logins.
	Harmless []harmlessChange `json:"harmless,omitempty"`
	// Identified says that ServerID is final, even if it is empty. Earlier releases stored no ID, so their records take
	// the first one that a member sees. It needs level 11.
	Identified bool `json:"identified,omitempty"`
	// MovedAt is when the address last changed. It needs level 11.
	MovedAt time.Time `json:"moved_at,omitzero"`

	version string // of the secret
	trust   trust  // what CA stands for now
}

func (c *settings) fillDefaults() {
	c.TTL, c.Connections = cmp.Or(c.TTL, defaultTTL), cmp.Or(c.Connections, defaultConnections)
	c.MaxLogins = cmp.Or(c.MaxLogins, defaultLogins)
	c.PerIdentity = cmp.Or(c.PerIdentity, min(defaultPerIdentity, c.MaxLogins))
}

// maxAge is the age up to which a login is extended.
func (c *settings) maxAge() time.Duration { return cmp.Or(c.MaxTTL, c.TTL) }

// hasAgeLeft reports whether the maximum age leaves room for an extension of the lease.
func (c *settings) hasAgeLeft(l *secret.Lease) bool { return l.Life() < c.maxAge() }

func (c *settings) check() error {
	errs := []error{c.Target.Check()}
	need := func(ok bool, format string, args ...any) {
		if !ok {
			errs = append(errs, fmt.Errorf(format, args...))
		}
	}
	need(c.TTL >= minTTL && c.TTL <= maxTTL, "the TTL must be from %v to %v", minTTL, maxTTL)
	need(c.MaxTTL == 0 || (c.MaxTTL >= c.TTL && c.MaxTTL <= longestAge),
		"--max-ttl is %v, but must be from --ttl (%v) to %v", c.MaxTTL, c.TTL, longestAge)
	need(c.Connections > 0 && c.Connections <= maxConnections, "--connections must be from 1 to %d", maxConnections)
	need(c.MaxLogins > 0 && c.MaxLogins <= maxLogins, "--max-logins must be from 1 to %d", maxLogins)
	need(c.PerIdentity > 0 && c.PerIdentity <= c.MaxLogins, "--max-logins-per-identity must be from 1 to the value "+
		"of --max-logins")
	need(!c.ActAsGroup || c.Engine == dblogin.PostgreSQL,
		"--act-as-group works only with PostgreSQL. Use --act-as-group=false")
	if err := errors.Join(append(errs, dblogin.CheckPassword(c.Password))...); err != nil {
		return fmt.Errorf("%w: %v", identity.ErrInvalid, err)
	}
	return nil
}

func (s *Service) load(name string) (*settings, error) {
	raw, version, err := s.cfg.Secrets.LoadInternal(secret.DatabasePrefix + name)
	if errors.Is(err, identity.ErrNotFound) {
		return nil, fmt.Errorf("%w: database %s has no settings. Add it again with \"countersign database add NAME\"",
			identity.ErrNotFound, name)
	} else if err != nil {
		return nil, err
	}
	defer clear(raw)
	c := &settings{version: version}
	if json.Unmarshal(raw, c) != nil { // its error may quote the value
		return nil, fmt.Errorf("%w: the settings of database %s cannot be read, because the stored record is damaged "+
			"or in an unknown format", identity.ErrPrecondition, name)
	}
	return c, s.resolveTrust(c)
}

// save stores the settings unless they have changed since they were loaded.
func (s *Service) save(ctx context.Context, name string, c *settings) error {
	raw, err := json.Marshal(c)
	if err != nil {
		return err
	}
	defer clear(raw)
	c.version, err = s.cfg.Secrets.StoreInternal(ctx, secret.DatabasePrefix+name, raw, c.version)
	return err
}

func (s *Service) record(name string) (*secret.Database, error) {
	if err := (&secret.Database{Name: name}).Check(); err != nil {
		return nil, err
	}
	d, ok := s.cfg.State.Database(name)
	if !ok {
		return nil, fmt.Errorf("%w: database %s. To list the databases, run: `countersign database list`",
			identity.ErrNotFound, name)
	}
	return d, nil
}

func restoredText(name string) string {
	return "database " + name + " is paused, because this cluster was restored from a backup. Once the original " +
		"cluster has stopped permanently, run: `countersign database resume " + shellword.Quote(name) + "`"
}

// usable returns the settings of a database that may be touched.
func (s *Service) usable(name string) (*secret.Database, *settings, error) {
	d, err := s.record(name)
	if err != nil {
		return nil, nil, err
	}
	if d.Restored {
		return nil, nil, fmt.Errorf("%w: %s", identity.ErrPrecondition, restoredText(name))
	}
	c, err := s.load(name)
	return d, c, err
}

// open tries both passwords of a rotation, the old one first: if that has just been replaced, the new one works.
func (s *Service) open(ctx context.Context, c *settings) (Session, error) {
	session, err := s.cfg.Open(ctx, c.currentTarget(), c.Password)
	if first, ok := errors.AsType[*dblogin.ServerIDError](err); ok && c.takesFirstID() {
		c.ServerID = first.Got.String() // connect stores it, if the login succeeds
		session, err = s.cfg.Open(ctx, c.currentTarget(), c.Password)
	}
	if errors.Is(err, dblogin.ErrPassword) && c.Next != "" {
		session, err = s.cfg.Open(ctx, c.currentTarget(), c.Next)
	}
	if err != nil || !c.ActAsGroup {
		return session, err
	}
	if err := session.ActAsGroup(); err != nil {
		session.Close()
		return nil, fmt.Errorf("applying --act-as-group: %w", err)
	}
	return session, nil
}

func (s *Service) tryPassword(ctx context.Context, c *settings, password string) error {
	session, err := s.cfg.Open(ctx, c.currentTarget(), password)
	if err == nil {
		session.Close()
	}
	return err
}

// connect opens a session with stored settings.
func (s *Service) connect(ctx context.Context, name string, c *settings) (Session, error) {
	session, err := s.open(ctx, c)
	if err != nil {
		failure := failedToConnect(name, err)
		if errors.Is(err, dblogin.ErrPassword) && s.isCurrent(name, c) {
			failure = rejectionMark(c.Engine).On(failure)
		}
		s.cfg.Probes.Used(ctx, dependencyID(name), failure)
		return nil, failure
	}
	if !probe.Active(ctx) {
		s.cfg.Probes.Accepted(dependencyID(name))
	}
	s.storeFirstID(ctx, name, c)
	return session, nil
}

func failedToConnect(name string, err error) error {
	if errors.Is(err, dblogin.ErrPassword) {
		err = fmt.Errorf("%w. If the password has expired (VALID UNTIL in PostgreSQL), extend it in the database. If "+
			"it has changed, run: `countersign database update %s --password-file FILE`", err, shellword.Quote(name))
	}
	return failed(name, err)
}

// failed marks an error of a database as one that may pass.
func failed(name string, err error) error {
	return fmt.Errorf("%w: database %s: %v", identity.ErrUnavailable, name, err)
}
