package simulation

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/internal/testing/simnet"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/server/secrets/databases"
)

const (
	databaseName   = "orders"
	databasePrefix = "database/"
	databaseSecret = databasePrefix + databaseName // its fact says whether the database is added
	loginTTL       = time.Minute
)

// database stands in for a server and its driver. It ends no login by itself, so that the members have to.
type database struct {
	ip, password string
	logins       map[string]*login   // by user
	claims       map[string]*session // by user
	lockedBy     *session
}

// login is one in the database. Both holder and boughtWith are nil if its answer was lost.
type login struct {
	id, password string
	expires      time.Time // zero: a clock was wrong when it was made
	disabled     bool
	holder       *workload
	boughtWith   *loot
}

func (w *world) installDatabase(a *admin) {
	d := &database{ip: w.newAddress(), password: "first", logins: map[string]*login{}, claims: map[string]*session{}}
	w.database = d
	port := w.net.Listen(d.ip).ListenPort(0)
	go func() {
		for c, err := port.Accept(); err == nil; c, err = port.Accept() {
			c.Close()
		}
	}()
	a.generate(adminv1.Databases_AddDatabase_FullMethodName)
	p := &adminv1.SecretPolicy{Prefix: databasePrefix, Id: patterns[0], Can: []string{"read"}}
	a.method = adminv1.Secrets_SetSecretPolicy_FullMethodName
	w.must(a.change(p, facts{policyFact(p.Prefix, p.Id): allow}))
}

// session is a member's connection as the broker. The product calls it out of turn.
type session struct {
	w       *world
	from    *simnet.Host
	claimed string
	closed  bool
}

func (w *world) openDatabase(ctx context.Context, from *simnet.Host, password string) (databases.Session, error) {
	s := &session{w: w, from: from}
	return s, s.try(ctx, func(d *database) error {
		if password != d.password {
			return dblogin.ErrPassword
		}
		return nil
	})
}

// try runs a statement. The network can lose it or its answer.
func (s *session) try(ctx context.Context, statement func(*database) error) (err error) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	travel := func() error {
		c, err := s.from.Dial(ctx, s.w.database.ip)
		if err == nil {
			c.Close()
		}
		return err
	}
	if err := travel(); err != nil {
		return err
	}
	s.w.inside(func() {
		if err = errors.New("the session has ended"); !s.closed {
			err = statement(s.w.database)
		}
	})
	return errors.Join(err, travel())
}

func (s *session) do(ctx context.Context, statement func(*database)) error {
	return s.try(ctx, func(d *database) error { statement(d); return nil })
}

func (s *session) Claim(ctx context.Context, id string) error {
	return s.do(ctx, func(d *database) { s.claimed, d.claims[dblogin.Username(id)] = id, s })
}

func (s *session) Create(ctx context.Context, l dblogin.Login) error {
	return s.do(ctx, func(d *database) {
		made := &login{id: s.claimed, password: l.Password}
		if s.w.trouble.skew == 0 {
			made.expires = time.Now().Add(l.Life)
		}
		d.logins[dblogin.Username(s.claimed)] = made
	})
}

func (s *session) Disable(ctx context.Context, id string) error {
	return s.do(ctx, func(d *database) {
		if l := d.logins[dblogin.Username(id)]; l != nil {
			l.disabled = true
		}
	})
}

func (s *session) Drop(ctx context.Context, id string) error {
	return s.do(ctx, func(d *database) {
		if creator := d.claims[dblogin.Username(id)]; creator != nil {
			creator.closed = true
		}
		delete(d.logins, dblogin.Username(id))
		s.w.seen["logins dropped"]++
	})
}

func (s *session) Lock(ctx context.Context) error {
	return s.try(ctx, func(d *database) error {
		if other := d.lockedBy; other != nil && other != s && !other.closed {
			return errors.New("another session has the lock")
		}
		d.lockedBy = s
		return nil
	})
}

func (s *session) SetPassword(ctx context.Context, password string) error {
	return s.do(ctx, func(d *database) { d.password = password })
}

func (s *session) Logins(ctx context.Context) (ids []string, err error) {
	err = s.do(ctx, func(d *database) {
		for _, l := range d.logins {
			ids = append(ids, l.id)
		}
	})
	return ids, err
}

func (s *session) Close()                                        { s.w.inside(func() { s.closed = true }) }
func (*session) Probe(context.Context) error                     { return nil }
func (*session) TryLogin(context.Context) error                  { return nil }
func (*session) CanEnd(context.Context, []string) error          { return nil }
func (*session) SeesClaim(context.Context, string) (bool, error) { return true, nil }
func (*session) Warnings() []string                              { return nil }

func isolateDatabase(w *world, _ *host, _ *rand.Rand) func() {
	if w.database == nil {
		return nil
	}
	w.trouble.begin().outage = true
	return w.isolate(w.database.ip)
}

func (d *database) settings() *adminv1.AddDatabaseRequest {
	return &adminv1.AddDatabaseRequest{Password: []byte(d.password), Database: &adminv1.Database{
		Name: databaseName, Engine: dblogin.PostgreSQL, Address: d.ip + ":5432", Database: "shop", User: "broker",
		Group: "app", NoTls: true, TtlSeconds: int64(loginTTL.Seconds()),
	}}
}

// gives reports whether a database in this state gives logins, at least once it is resumed.
func gives(d *adminv1.Database) bool {
	return slices.Contains([]string{"ready", "rotating", "restored"}, d.GetState())
}

func addDatabase(a *admin) {
	req, res := a.w.database.settings(), &adminv1.Database{}
	req.Replace = true
	a.record(databaseName, facts{secretFact(databaseSecret): present}, func() error {
		err := a.conn().Invoke(background, a.method, req, res)
		if err == nil && !gives(res) { // new settings serve a deletion that is under way, and do not stop it
			return status.Error(codes.FailedPrecondition, "it is "+res.State)
		}
		return err
	})
}

// resumeDatabase does what the manual asks for after the cluster has gone back in time.
func (w *world) resumeDatabase() error {
	if w.database == nil || !w.rewound.After(w.recovered) {
		return nil
	}
	at, repair := adminv1.NewDatabasesClient(w.home.intact()), w.database.settings()
	repair.Update = []string{"ttl_seconds"} // it is only for the password, which may have been rotated since
	d, err := at.ResumeDatabase(background, &adminv1.DatabaseRequest{Name: databaseName})
	if err == nil {
		_, err = at.AddDatabase(background, repair)
	}
	switch {
	case err == nil && gives(d):
		_, err = at.ResumeDatabase(background, &adminv1.DatabaseRequest{Name: databaseName, EndUnknown: true})
	case err == nil || status.Code(err) == codes.NotFound:
		clear(w.database.logins) // the cluster does not know the database, so its admin drops them
		return nil
	}
	return err
}

type credentials struct{ Username, Password string }

// handOutLogin returns nil unless the database takes the credentials.
func (w *world) handOutLogin(c credentials) *login {
	w.ledger.handOut(loginMade(c.Username))
	w.seen["logins made"]++
	if l := w.database.logins[c.Username]; l != nil && l.password == c.Password && !l.disabled {
		return l
	}
	return nil
}

// probeLogin keeps a login for the workload. A new one needs a leader, so it allows for a transfer of the leadership.
func (w *world) probeLogin(x *workload, p period) (tooMuch, tooLittle error) {
	return nil, w.await(atOnce/2, func() error {
		res, err := w.readSecret(x, &secretv1.ReadSecretRequest{
			Get: &secretv1.GetRequest{Name: databaseSecret}, Have: x.lease,
		})
		if s := res.GetSecret(); err == nil && s != nil && !res.Unchanged {
			var c credentials
			w.must(json.Unmarshal(s.Value, &c))
			if !w.model.mayRead(x.subject, databaseSecret, p) || w.model.must(secretFact(databaseSecret), p, "") {
				w.check(denied, fmt.Errorf("%s gets a database login", x.name))
			}
			if l := w.handOutLogin(c); l != nil {
				l.holder, x.lease = x, s.Id
			} else {
				err = errors.New("the database refuses the one that it got")
			}
		}
		if (err != nil || res.GetSecret() == nil) && w.model.mustRead(x.subject, databaseSecret, p) {
			return fmt.Errorf("%s has no database login: %v %v", x.name, err, res.GetRefused())
		}
		return nil
	})
}

// buyLogin is the thief's request at Vault's port.
func (w *world) buyLogin(h *host, l *loot) bool {
	var answer struct{ Data credentials }
	if w.database == nil || !w.callVault(h, l, http.MethodGet, "database/creds/"+databaseName, &answer) {
		return false
	}
	if login := w.handOutLogin(answer.Data); login != nil {
		login.boughtWith = l
	}
	return true
}

// checkLogins tries every login that was ever made. The leader ends them, so there is no limit while it cannot.
func (w *world) checkLogins(p period) error {
	if w.database == nil {
		return nil
	}
	for _, user := range slices.Sorted(maps.Keys(w.database.logins)) {
		why := ""
		switch l := w.database.logins[user]; {
		case l.disabled:
		case !l.expires.IsZero() && l.expires.Before(p.from):
			why = "it has expired"
		case w.model.must(secretFact(databaseSecret), p, ""):
			why = "its database was deleted"
		case l.holder != nil && !w.model.mayRead(l.holder.subject, databaseSecret, p):
			why = l.holder.name + " may no longer have it"
		case l.boughtWith == nil:
		case !w.model.mayReadAs(l.boughtWith.id, databaseSecret, p):
			why = "the policies no longer allow " + l.boughtWith.id
		default:
			if why = w.withdrawn(l.boughtWith, p.from); why != "" {
				why = fmt.Sprintf("it is from %s, and %s", l.boughtWith, why)
			}
		}
		if why != "" {
			return fmt.Errorf("the database login %s still works, although %s", user, why)
		}
	}
	return nil
}

// The model has no rights, settings or objects, so the remaining methods find nothing.

func (*session) CanCreate(context.Context) error                            { return nil }
func (*session) Definers(context.Context) (map[string]string, error)        { return nil, nil }
func (*session) ActAsGroup() error                                          { return errors.ErrUnsupported }
func (*session) Extend(context.Context, string, time.Duration) error        { return errors.ErrUnsupported }
func (*session) TimeLeft(context.Context) (map[string]time.Duration, error) { return nil, nil }
func (*session) HandOver(context.Context) (bool, error)                     { return false, nil }
func (*session) LimitConnections(context.Context, string, int) error        { return nil }
func (*session) Owners(context.Context) ([]string, error)                   { return nil, nil }
func (*session) Missing(context.Context, []string) ([]string, error)        { return nil, nil }
func (*session) EndOrphanedSessions(context.Context) (bool, error)          { return false, nil }
func (*session) Inspect(context.Context) (dblogin.Setup, error)             { return dblogin.Setup{}, nil }

func (s *session) LockOut(ctx context.Context, id string) error { return s.Disable(ctx, id) }

func (s *session) Retire(ctx context.Context, id string, _ bool) (string, error) {
	return "", s.Drop(ctx, id)
}

func (*session) Compare(context.Context, string) (dblogin.Difference, error) {
	return dblogin.NoDifference, nil
}

func (*session) CopySettings(context.Context, string) (dblogin.Difference, error) {
	return dblogin.OtherSettings, errors.ErrUnsupported
}

func (*session) Accounts(context.Context, []string) (map[string]dblogin.Account, error) {
	return nil, nil
}
