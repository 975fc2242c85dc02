package databases

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/pubkeys"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/change/effects"
	"countersign.io/countersign/store/featurelevel"
	"countersign.io/countersign/store/txn"
)

// AddDatabase stores settings that it has tested.
func (s *Service) AddDatabase(ctx context.Context, req *adminv1.AddDatabaseRequest) (*adminv1.Database, error) {
	in := req.GetDatabase()
	name, c := in.GetName(), &settings{
		Target: dblogin.Target{
			Engine: in.GetEngine(), Address: in.GetAddress(), Database: in.GetDatabase(), User: in.GetUser(),
			Group: in.GetGroup(), CA: in.GetCa(), NoTLS: in.GetNoTls(), ServerID: in.GetServerId(),
			NoCleartext: !in.GetAllowCleartextPassword(),
		},
		Password: string(req.Password), TTL: time.Duration(min(max(in.GetTtlSeconds(), -1), 1<<32)) * time.Second,
		Connections: int(in.GetConnections()), MaxLogins: int(in.GetMaxLogins()),
		PerIdentity: int(in.GetMaxLoginsPerIdentity()),
		MaxTTL:      time.Duration(min(max(in.GetMaxTtlSeconds(), -1), 1<<32)) * time.Second,
		ActAsGroup:  in.GetActAsGroup(),
	}
	clear(req.Password)
	d, old, err := s.usable(name)
	if len(req.Update) > 0 {
		if err != nil {
			return nil, err
		}
		if c, err = old.updated(c, req.Update); err != nil {
			return nil, err
		}
	} else if old != nil {
		c.keepChoices(old, in)
	}
	c.fillDefaults()
	if err := c.check(); err != nil {
		return nil, err
	}
	c.CA = certificatesOf(c.CA)
	switch {
	case unlessGone(err) != nil:
		return nil, err
	case d == nil && len(s.cfg.State.Databases()) >= MaxDatabases:
		return nil, fmt.Errorf("%w: the limit of %d databases is reached. Delete a database first",
			identity.ErrExhausted, MaxDatabases)
	case old != nil && !req.Replace && len(req.Update) == 0:
		return nil, fmt.Errorf("%w: database %s. To change its password or some settings, use \"countersign database "+
			"update %[2]s\". With --replace, the settings that you leave out return to their defaults",
			identity.ErrExists, name)
	case old != nil:
		c.version = old.version
	}
	if err := s.checkMove(name, old, c, req.Moved); err != nil {
		return nil, err
	}
	if err := s.prepareServerChecks(old, c); err != nil {
		return nil, err
	}
	if txn.InTrial(ctx) { // the test below would create a login
		_, err := s.judgeChange(ctx, name, old, c, req.Moved)
		return nil, cmp.Or(err, txn.ErrTried)
	}
	var warnings []string
	session, err := s.open(ctx, c)
	if err == nil {
		defer session.Close()
		warnings, err = s.test(ctx, session, req, old, c)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: database %s was not stored: %v", identity.ErrPrecondition, name, err)
	}
	blocking := slices.Clone(warnings)
	for _, f := range s.inspect(ctx, session, name, c, s.findAliases(ctx, session, name, c)) {
		if f.Wrong && !c.keepsGroup(old, req.Moved) {
			return nil, fmt.Errorf("%w: database %s was not stored, because %s", identity.ErrPrecondition, name,
				f.Text())
		}
		if !slices.Contains(warnings, f.Text()) { // the test login may have shown it already
			warnings = append(warnings, f.Text())
		}
		if f.Risk && !c.keepsGroup(old, req.Moved) { // otherwise the risk was there before this change
			blocking = append(blocking, f.Text())
		}
	}
	if err := effects.RefuseIfStrict(ctx, blocking); err != nil {
		return nil, err
	}
	if err := s.checkMove(name, old, c, req.Moved); err != nil { // the test took time
		return nil, err
	}
	cutOff, err := s.judgeChange(ctx, name, old, c, req.Moved)
	if err != nil {
		return nil, err
	}
	if d == nil {
		if _, err := s.cfg.State.PutDatabase(ctx, secret.Database{Name: name}); err != nil {
			return nil, err
		}
	}
	c.Identified = c.Identified || c.NeedsID // the test has seen the server
	if err := s.save(ctx, name, c); err != nil {
		return nil, err
	}
	out := s.describe(name)
	out.Warnings = slices.Concat(out.Warnings, warnings, cutOff)
	return out, nil
}

// keepChoices takes from old what a replacement leaves out, but must not reset.
func (c *settings) keepChoices(old *settings, in *adminv1.Database) {
	if in.ActAsGroup == nil {
		c.ActAsGroup = old.ActAsGroup
	}
	if in.AllowCleartextPassword == nil && c.Engine == old.Engine {
		c.NoCleartext = old.NoCleartext
	}
	if c.ServerID == "" && !c.NoTLS {
		c.ServerID = old.ServerID
	}
}

// prepareServerChecks decides how the settings c, which replace old, or nil, verify their server.
func (s *Service) prepareServerChecks(old, c *settings) error {
	c.NoCleartext = c.NoCleartext && c.Engine == dblogin.PostgreSQL
	belowLevel := s.cfg.State.Level() < featurelevel.DatabaseIdentity
	switch {
	case belowLevel && c.ServerID != "":
		return fmt.Errorf("%w: --server-id needs feature level %d, because members of earlier releases would ignore "+
			"it. %s", identity.ErrPrecondition, featurelevel.DatabaseIdentity, finishUpgrade)
	case belowLevel: // the record takes its server's ID once the level has risen
	case old == nil:
		c.Identified = true
	case c.Address != old.Address:
		c.Identified, c.MovedAt = true, s.cfg.Now().UTC()
	default:
		c.Identified, c.MovedAt = old.Identified || !c.trustsAs(old), old.MovedAt
	}
	return s.resolveTrust(c)
}

// trustsAs reports whether the settings accept the same servers as old.
func (c *settings) trustsAs(old *settings) bool {
	return c.Address == old.Address && certificatesOf(c.CA) == certificatesOf(old.CA) && c.NoTLS == old.NoTLS &&
		c.ServerID == old.ServerID
}

// certificatesOf drops whatever else the text of a CA holds, because readers and workloads get it.
func certificatesOf(ca string) string { return string(pubkeys.Keys{CA: []byte(ca)}.Public().CA) }

// updated returns a copy of the settings with the named fields, and any password, taken from in.
func (c *settings) updated(in *settings, fields []string) (*settings, error) {
	out := *c
	for _, field := range fields {
		switch field {
		case "address":
			out.Address = in.Address
		case "database":
			out.Database = in.Database
		case "group":
			out.Group = in.Group
		case "ca":
			out.CA = in.CA
		case "no_tls":
			out.NoTLS = in.NoTLS
		case "ttl_seconds":
			out.TTL = in.TTL
		case "max_ttl_seconds":
			out.MaxTTL = in.MaxTTL
		case "connections":
			out.Connections = in.Connections
		case "max_logins":
			out.MaxLogins = in.MaxLogins
		case "max_logins_per_identity":
			out.PerIdentity = in.PerIdentity
		case "act_as_group":
			out.ActAsGroup = in.ActAsGroup
		case "server_id":
			out.ServerID = in.ServerID
		case "allow_cleartext_password":
			out.NoCleartext = in.NoCleartext
		case "password":
			out.Password = in.Password // an empty one fails the check
		default:
			return nil, fmt.Errorf("%w: the field %.40q cannot be updated", identity.ErrInvalid, field)
		}
	}
	before := *c
	if c.takesFirstID() { // it accepts any ID so far, so naming one only restricts it
		before.ServerID = out.ServerID
	}
	switch {
	case in.Password != "":
		out.Password, out.Next, out.RotatedAt = in.Password, "", time.Time{}
	case !out.trustsAs(&before), c.NoCleartext && !out.NoCleartext:
		// Another server could ask for the password in cleartext, or relay the exchange and keep the session.
		return nil, fmt.Errorf("%w: changing the address, CA, TLS mode or server ID, or allowing a cleartext "+
			"password, requires the management account's password again. Pass it with --password-file. If "+
			"Countersign has rotated the password, set a new one in the database first", identity.ErrPrecondition)
	}
	return &out, nil
}

// keepsGroup reports whether the settings name the same group in the same database as old, which may be nil.
func (c *settings) keepsGroup(old *settings, moved bool) bool {
	return old != nil && c.Engine == old.Engine && (c.Address == old.Address || moved) &&
		c.Database == old.Database && c.Group == old.Group
}

// test tries the settings c, which replace old, or nil. It leaves the session with the lock.
func (s *Service) test(ctx context.Context, session Session, req *adminv1.AddDatabaseRequest,
	old, c *settings) (warnings []string, _ error) {
	if err := session.Lock(ctx); err != nil {
		return nil, err
	}
	// An interrupted rotation may have set its password just before the lock was ours. Now it no longer can.
	if old != nil && old.Next != "" && c.Next == "" {
		if err := s.tryPassword(ctx, c, c.Password); err != nil {
			return nil, err
		}
	}
	// Refusing a group that is in use would stop no login, and would keep the password from being repaired.
	// But acting as the group gives logins its attributes too, such as CREATEROLE, which they do not inherit.
	inUse := c.keepsGroup(old, req.Moved) && (old.ActAsGroup || !c.ActAsGroup)
	tolerate := func(err error) error {
		if inUse && errors.Is(err, dblogin.ErrPowerfulGroup) {
			warnings = []string{err.Error()}
			return nil
		}
		return err
	}
	if err := tolerate(session.Probe(ctx)); err != nil {
		return nil, err
	}
	if !req.SkipLoginTest {
		if err := tolerate(session.TryLogin(ctx)); err != nil {
			return nil, fmt.Errorf("%w. If the database accepts logins only from the workloads' addresses, use "+
				"--skip-login-test", err)
		}
	}
	warnings = append(warnings, session.Warnings()...)
	if old == nil || old.User == c.User {
		return warnings, nil
	}
	var ids []string
	for _, l := range s.logins(req.Database.Name) {
		ids = append(ids, l.ID)
	}
	return warnings, session.CanEnd(ctx, ids)
}

// checkMove refuses settings under which the sweep would look for existing logins in the wrong place, and take them
// for gone.
func (s *Service) checkMove(name string, old, c *settings, moved bool) error {
	n := len(s.logins(name))
	switch {
	case old == nil || n == 0:
	case c.Engine != old.Engine || c.Database != old.Database || c.Group != old.Group:
		return fmt.Errorf("%w: cannot change the engine, database name or parent role (--group), because database %s "+
			"has %s (temporary logins). Add the database under another name, or delete it first",
			identity.ErrPrecondition, name, prose.Count(n, "lease", "leases"))
	case c.Address != old.Address && !moved:
		return fmt.Errorf("%w: cannot change the address, because database %s has %s at %s. If %s is the same "+
			"server, use --moved. For a different server, add the database under another name, or delete the "+
			"existing one from Countersign first",
			identity.ErrPrecondition, name, prose.Count(n, "login", "logins"), old.Address, c.Address)
	}
	return nil
}
