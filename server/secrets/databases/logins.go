package databases

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/times"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/secrets"
)

const (
	createTime = secret.LoginTime
	// maxCreating bounds a member's connections to one database.
	maxCreating = 4
	// maxSuccessors is how many leases may replace one. A second covers a request that overtook its own repetition.
	maxSuccessors = 2
	// maxSpent bounds the leases that one request may offer, and maxSpentEnded those that it ends.
	maxSpent, maxSpentEnded = 256, 4
	// maxWaiting is how many logins of a database may wait for their objects outside its limits.
	maxWaiting = 1000
)

func databaseOf(g secrets.Grant) string { return strings.TrimPrefix(g.Name, secret.DatabasePrefix) }

// current returns the caller's lease with this ID, or nil if it has none or that has ended.
func (s *Service) current(g secrets.Grant, id string) *secret.Lease {
	l, ok := s.cfg.State.Lease(databaseOf(g), id)
	if !ok || !holds(g.Principal, l) || !l.Made || l.Ending != "" || !s.cfg.Now().Before(l.ExpiresAt) {
		return nil
	}
	return l
}

// holds tells workloads with the same ID apart by their selectors or, if they showed an SVID, by its basis.
func holds(p secrets.Principal, l *secret.Lease) bool {
	return slices.Contains(p.IDs, l.Identity) && l.Basis == p.Basis &&
		slices.Equal(lasting(l.Selectors), lasting(identity.WithoutFacts(p.Selectors)))
}

// lasting drops the selectors that may change while a workload runs. A provider's claims except the subject may differ
// in the next token. And a restarted agent finds no path for a program whose file was replaced, as that of exec is by
// an upgrade.
func lasting(sel []identity.Selector) []identity.Selector {
	return slices.DeleteFunc(slices.Clone(sel), func(s identity.Selector) bool {
		return s.Name() == "unix:path" || s.Name() == identity.SelectorClaim && !strings.HasPrefix(s.Value(), "sub:")
	})
}

// Held returns a live lease of the workload. The error wraps identity.ErrNotFound if the lease has ended.
func (s *Service) Held(p secrets.Principal, database, id string) (*secret.Lease, error) {
	switch l, ok := s.cfg.State.Lease(database, id); {
	case !ok || l.Ending != "":
		return nil, fmt.Errorf("%w: there is no such lease", identity.ErrNotFound)
	case !holds(p, l):
		return nil, fmt.Errorf("%w: the lease belongs to another workload", identity.ErrDenied)
	default:
		return l, nil
	}
}

// Release has the leader end a lease of the workload. Giving up a login needs no policy. It refuses as Held does.
func (s *Service) Release(ctx context.Context, p secrets.Principal, database, id string) error {
	if l, ok := s.cfg.State.Lease(database, id); ok && holds(p, l) && severityOf(l.Ending) < finished {
		return s.end(ctx, l, endReleased)
	}
	_, err := s.Held(p, database, id)
	return err
}

// Login implements secrets.Logins.
func (s *Service) Login(ctx context.Context, g secrets.Grant, have string) (*secretv1.Secret, bool, error) {
	ctx, cancel := context.WithTimeout(ctx, createTime)
	defer cancel()
	var l *secret.Lease
	var value []byte
	var err error
	old := s.current(g, have)
	if old != nil {
		l, err = s.keep(ctx, g, old)
	}
	outdated := errors.Is(err, errOutdated)
	if outdated {
		l, err = old, nil
	}
	if l == nil && err == nil {
		l, value, err = s.issue(ctx, g, old)
	}
	s.recordOutcome(databaseOf(g), old, err)
	// A hold or a conflict is no decision against the workload, which must keep the login that it has.
	if errors.Is(err, identity.ErrPrecondition) {
		err = fmt.Errorf("%w: %s", identity.ErrUnavailable,
			strings.TrimPrefix(err.Error(), identity.ErrPrecondition.Error()+": "))
	}
	if err != nil {
		return nil, false, err
	}
	refreshAt, _ := s.nextStep(g, l)
	if outdated { // all logins of the group are, and their workloads must not restart together
		refreshAt = spread(l, termStart(l), l.ExpiresAt)
	}
	if g.Capped {
		refreshAt = l.ExpiresAt
		if c, err := s.load(l.Database); err == nil {
			refreshAt = renewBy(l, c)
		}
	}
	var ca string
	if value == nil {
		if ca, err = s.updateCA(ctx, g, l); err != nil { // the login still counts, so the agent only asks again sooner
			refreshAt = times.Earlier(refreshAt, s.cfg.Now().Add(retryMost))
		}
	}
	return &secretv1.Secret{
		Name: g.Name, Version: l.Revision, Id: l.ID, Value: value, CreatedAt: timestamppb.New(l.CreatedAt),
		ExpiresAt: timestamppb.New(l.ExpiresAt), RefreshAt: timestamppb.New(refreshAt), Ca: ca,
	}, value == nil, nil
}

// issue makes a login, and returns its lease and the value for the workload. old is the lease that it replaces, or nil.
func (s *Service) issue(ctx context.Context, g secrets.Grant, old *secret.Lease) (*secret.Lease, []byte, error) {
	name := databaseOf(g)
	l := &secret.Lease{
		Database: name, Identity: g.ID, Selectors: identity.WithoutFacts(g.Selectors),
		Basis: g.Basis, Serial: g.Serial, Mark: g.Mark,
		RenewOnly: g.Capped, // only the port for Vault's clients sets Capped
	}
	if len(g.Selectors) > 0 {
		l.Mark = uint64(s.cfg.State.Revocations().MarkAt(g.Revision))
	}
	if old != nil {
		l.Replaces = old.ID
	}
	replacement := old != nil || s.endSpent(ctx, g)
	if _, err := s.admit(l, replacement); err != nil { // before a refusal costs a slot or a connection
		return nil, nil, err
	}
	release, err := s.takeSlot(ctx, name)
	if err != nil {
		return nil, nil, err
	}
	defer release()
	password := dblogin.NewPassword()
	c, err := s.create(ctx, g, l, password, replacement)
	if err != nil {
		return nil, nil, err
	}
	s.endLostAnswers(ctx, l)
	host, port := c.HostPort()
	user := dblogin.Username(l.ID)
	fields := map[string]any{
		"username": user, "password": password, "host": host, "port": port, "database": c.Database,
		"url": c.URL(user, password),
	}
	if c.trust.ca != "" {
		fields[secret.CAField] = c.trust.ca
	}
	value, err := json.Marshal(fields)
	return l, value, err
}

// takeSlot waits until this member may open another connection to the database.
func (s *Service) takeSlot(ctx context.Context, name string) (release func(), _ error) {
	slots := s.slots(name, maxCreating)
	select {
	case slots <- struct{}{}:
		return func() { <-slots }, nil
	case <-ctx.Done():
		return nil, failed(name, fmt.Errorf("gave up waiting for other logins to be created: %w", ctx.Err()))
	}
}

func (s *Service) slots(name string, size int) chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.creating[name] == nil {
		s.creating[name] = make(chan struct{}, size)
	}
	return s.creating[name]
}

// create completes the lease, commits it, and makes its login.
func (s *Service) create(ctx context.Context, g secrets.Grant, l *secret.Lease, password string,
	replacement bool) (*settings, error) {
	c, err := s.admit(l, replacement)
	if err != nil {
		return nil, err
	}
	l.ID, l.Roots = s.newID(l.Database, c), c.trust.sequence
	// 1. Connect and claim the login. A database that is down thus costs no lease.
	session, err := s.connect(ctx, l.Database, c)
	if err != nil {
		return nil, err
	}
	defer session.Close()
	if err := session.Claim(ctx, l.ID); err != nil {
		return nil, failed(l.Database, err)
	}
	l.CreatedAt = s.cfg.Now().UTC()
	l.ExpiresAt = withinCredential(g, l.CreatedAt.Add(c.TTL))
	if l.Life() < time.Second {
		return nil, fmt.Errorf("%w: the caller's SVID or token expires too soon to get a database login. Renew the "+
			"SVID or token",
			identity.ErrUnauthenticated)
	}
	if _, err := s.cfg.Secrets.Record(ctx, g, audit.ReadSecret,
		audit.Detail{Key: "username", Value: dblogin.Username(l.ID)}); err != nil {
		return nil, err
	}
	// 2. Commit the lease. From here on a crash leaves a record, and its sweep ends this session before the drop.
	stored, err := s.cfg.State.PutLease(ctx, *l)
	if err != nil {
		return nil, err
	}
	// 3. Check again, because this member now has every write before the lease. Then make the login.
	now, err := s.admit(l, replacement)
	if err == nil && (now.stamp() != c.stamp() || now.User != c.User) {
		err = fmt.Errorf("%w: the settings of database %s have just changed. Try again",
			identity.ErrUnavailable, l.Database)
	}
	if err == nil {
		login := dblogin.Login{Password: password, Life: l.Life(), Connections: c.Connections}
		if err = session.Create(ctx, login); err != nil {
			err = failed(l.Database, err)
		}
		s.cfg.Probes.Used(ctx, dependencyID(l.Database), err)
		s.logWarnings(l.Database, session)
	}
	// 4. Confirm the lease. That fails if the leader has marked it meanwhile, and nobody then learns the password.
	if err == nil {
		made := stored
		made.Made = true
		accounts, _ := session.Accounts(ctx, []string{l.ID}) // after an error, the first extension asks again
		made.RoleOID = accounts[l.ID].OID
		if *l, err = s.cfg.State.PutLease(ctx, made); err == nil {
			return c, nil
		}
		err = failed(stored.Database, fmt.Errorf("confirming the lease: %w", err))
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*time.Second)
	defer cancel()
	_ = s.end(ctx, &stored, "its login could not be made") // else the leader finds it after abandonedAfter
	return nil, err
}

// logWarnings logs each warning once, for databases that were added before it applied.
func (s *Service) logWarnings(name string, session Session) {
	for _, warning := range session.Warnings() {
		if _, logged := s.warned.LoadOrStore([2]string{name, warning}, true); !logged {
			s.cfg.Log.Warn("database logins lack a privilege or setting of their group",
				"database", name, "reason", warning)
		}
	}
}

// admit returns the database's settings if there is room for the lease. A replacement may exceed the limits twofold, so
// that a full database keeps serving the workloads that it has.
func (s *Service) admit(l *secret.Lease, replacement bool) (*settings, error) {
	d, c, err := s.usable(l.Database)
	if err != nil {
		return nil, err
	}
	if d.Deleting {
		return nil, fmt.Errorf("%w: database %s is being deleted", identity.ErrNotFound, d.Name)
	}
	var all, ofDatabase, ofIdentity, waiting int
	for _, other := range s.cfg.State.Leases("") {
		if other.ID == l.ID {
			continue
		}
		all++
		switch {
		case other.Database != l.Database, other.Dropped:
		case other.Ending == endMissing: // all holders ask for replacements at once, before the sweep has made room
		case other.Waits() && waiting < maxWaiting:
			waiting++
		case other.Identity == l.Identity:
			ofDatabase++
			ofIdentity++
		default:
			ofDatabase++
		}
	}
	room := 1
	if replacement {
		room = 2
	}
	const advice = "Reuse each login until it expires, or ask an admin to raise the limit. \"countersign database " +
		"leases\" lists the logins"
	switch {
	case ofIdentity >= room*c.PerIdentity:
		return nil, fmt.Errorf("%w: %s has %s in database %s, and --max-logins-per-identity is %d. %s",
			identity.ErrExhausted, l.Identity, prose.Count(ofIdentity, "login", "logins"),
			d.Name, c.PerIdentity, advice)
	case ofDatabase >= room*c.MaxLogins:
		return nil, fmt.Errorf("%w: database %s has %s, and --max-logins is %d. %s",
			identity.ErrExhausted, d.Name, prose.Count(ofDatabase, "login", "logins"), c.MaxLogins, advice)
	case all >= room*MaxLeases:
		return nil, fmt.Errorf("%w: all databases together have %d logins, and the limit is %d. Shorten the "+
			"databases' TTLs",
			identity.ErrExhausted, all, MaxLeases)
	}
	return c, nil
}

// endLostAnswers ends the older successors of a lease. A workload that still names that lease did not get them.
func (s *Service) endLostAnswers(ctx context.Context, l *secret.Lease) {
	if l.Replaces == "" {
		return
	}
	successors := slices.DeleteFunc(s.cfg.State.Leases(l.Database), func(o *secret.Lease) bool {
		return o.Replaces != l.Replaces || o.Ending != "" || !o.Made
	})
	slices.SortFunc(successors, func(a, b *secret.Lease) int { return cmp.Compare(a.Revision, b.Revision) })
	for _, o := range successors[:max(0, len(successors)-maxSuccessors)] {
		_ = s.end(ctx, o, "the workload did not get it") // else it expires
	}
}

// endSpent ends logins of the workload's finished jobs while half of a limit is used, and reports whether it ended any.
// Frequent jobs thus leave room for other workloads. Below that a login lasts, because a job may have left a daemon.
func (s *Service) endSpent(ctx context.Context, g secrets.Grant) bool {
	if len(g.Spent) == 0 {
		return false
	}
	_, c, err := s.usable(databaseOf(g))
	if err != nil {
		return false // admit reports it
	}
	var ofDatabase, ofIdentity, ended int
	for _, l := range s.cfg.State.Leases(databaseOf(g)) {
		if l.Ending == "" {
			if ofDatabase++; l.Identity == g.ID {
				ofIdentity++
			}
		}
	}
	for _, id := range g.Spent[:min(len(g.Spent), maxSpent)] {
		crowded := 2*(ofIdentity-ended) >= c.PerIdentity || 2*(ofDatabase-ended) >= c.MaxLogins
		if !crowded || ended == maxSpentEnded {
			break
		}
		if l := s.current(g, id); l != nil && s.end(ctx, l, endSpent) == nil {
			ended++
		}
	}
	return ended > 0
}
