package databases

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/dbcreds"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secret"
	"countersign.io/countersign/server/checkup"
)

const leasePage = 1000

// AddDatabase stores settings that it has tested. It connects only with the request's password.
func (s *Service) AddDatabase(ctx context.Context, req *adminv1.AddDatabaseRequest) (*adminv1.Database, error) {
	in := req.GetDatabase()
	name, c := in.GetName(), &settings{
		Target: dbcreds.Target{
			Engine: in.GetEngine(), Address: in.GetAddress(), Database: in.GetDatabase(), User: in.GetUser(),
			Group: in.GetGroup(), CA: in.GetCa(), NoTLS: in.GetNoTls(),
		},
		Password: string(req.Password), TTL: time.Duration(min(max(in.GetTtlSeconds(), -1), 1<<32)) * time.Second,
		Connections: int(in.GetConnections()), MaxLogins: int(in.GetMaxLogins()),
		PerIdentity: int(in.GetMaxLoginsPerIdentity()),
	}
	clear(req.Password)
	c.fillDefaults()
	if err := c.check(); err != nil {
		return nil, err
	}
	d, old, err := s.usable(name)
	switch {
	case unlessGone(err) != nil:
		return nil, err
	case d == nil && len(s.cfg.State.Databases()) >= MaxDatabases:
		return nil, fmt.Errorf("%w: there are %d databases: delete one first", identity.ErrExhausted, MaxDatabases)
	case old != nil && !req.Replace:
		return nil, fmt.Errorf("%w: database %s: --replace replaces its settings", identity.ErrExists, name)
	case old != nil:
		c.version = old.version
		if c.Address == old.Address && c.User == old.User {
			c.Next = old.Next // a rotation that was cut short may still arrive
		}
	}
	if err := s.checkMove(name, old, c, req.Moved); err != nil {
		return nil, err
	}
	session, err := s.cfg.Open(ctx, c.Target, c.Password)
	if err == nil {
		defer session.Close()
		if err = session.Lock(ctx); err == nil {
			err = session.Probe(ctx)
		}
	}
	if err != nil {
		return nil, fmt.Errorf("%w: database %s was not stored: %v", identity.ErrPrecondition, name, err)
	}
	if err := s.checkMove(name, old, c, req.Moved); err != nil { // the test took time
		return nil, err
	}
	if d == nil {
		if _, err := s.cfg.State.PutDatabase(ctx, secret.Database{Name: name}); err != nil {
			return nil, err
		}
	}
	if err := s.save(ctx, name, c); err != nil {
		return nil, err
	}
	return s.describe(name), nil
}

// checkMove refuses settings under which the sweep would look for existing logins in the wrong place, and take them
// for gone.
func (s *Service) checkMove(name string, old, c *settings, moved bool) error {
	n := len(s.cfg.State.Leases(name))
	switch {
	case old == nil || n == 0:
	case c.Engine != old.Engine || c.Database != old.Database || c.Group != old.Group:
		return fmt.Errorf("%w: database %s has %d leases, so its engine, database and group must stay: "+
			"add it under another name, or delete it first", identity.ErrPrecondition, name, n)
	case c.Address != old.Address && !moved:
		return fmt.Errorf("%w: database %s has %d logins at %s: if %s is the same server, say --moved; "+
			"else add it under another name, or delete it first",
			identity.ErrPrecondition, name, n, old.Address, c.Address)
	}
	return nil
}

// RotateDatabase replaces the broker's password. After a crash between any two steps the settings hold the password
// that counts, and the next rotation finishes this one.
func (s *Service) RotateDatabase(ctx context.Context, req *adminv1.DatabaseRequest) (*adminv1.Database, error) {
	name := req.Name
	_, c, err := s.usable(name)
	if err != nil {
		return nil, err
	}
	for _, d := range s.cfg.State.Databases() {
		if o, err := s.load(d.Name); err == nil && d.Name != name && o.Address == c.Address && o.User == c.User {
			return nil, fmt.Errorf("%w: database %s has the same broker, and would be locked out: "+
				"give each a user of its own", identity.ErrPrecondition, d.Name)
		}
	}
	session, err := s.connect(ctx, name, c)
	if err != nil {
		return nil, err
	}
	defer session.Close()
	// 1. The lock keeps a rotation that has stalled from setting its password after a later one.
	if err := session.Lock(ctx); err != nil {
		return nil, failed(name, err)
	}
	// 2. Record the new password. The write also proves that these are the current settings.
	c.Next = cmp.Or(c.Next, dbcreds.NewPassword())
	if err := s.save(ctx, name, c); err != nil {
		return nil, err
	}
	// 3. Set it, and see that it works. Only then forget the old one.
	if err = session.SetPassword(ctx, c.Next); err == nil {
		var trial Session
		if trial, err = s.cfg.Open(ctx, c.Target, c.Next); err == nil {
			trial.Close()
		}
	}
	if err != nil {
		return nil, failed(name, fmt.Errorf("%w; both passwords are kept and tried: rotate again to finish", err))
	}
	c.Password, c.Next, c.RotatedAt = c.Next, "", s.cfg.Now()
	if err := s.save(ctx, name, c); err != nil {
		return nil, fmt.Errorf("%w; both passwords are kept and tried: rotate again to finish", err)
	}
	return s.describe(name), nil
}

// ResumeDatabase lifts the hold of a restore. It does not connect, because the password may be out of date.
func (s *Service) ResumeDatabase(ctx context.Context, req *adminv1.DatabaseRequest) (*adminv1.Database, error) {
	if err := s.change(ctx, req.Name, func(d *secret.Database) { d.Restored = false }); err != nil {
		return nil, err
	}
	return s.describe(req.Name), nil
}

// DeleteDatabase has the leader end all logins and then forget the database, or else forgets it at once.
func (s *Service) DeleteDatabase(ctx context.Context, req *adminv1.DeleteDatabaseRequest) (*adminv1.Database, error) {
	d, err := s.record(req.Name)
	if err != nil {
		return nil, err
	}
	if req.Abandon { // the leader deletes leases without a database
		out := s.describe(req.Name)
		out.State = "deleted"
		return out, s.forget(ctx, req.Name)
	}
	if d.Restored {
		return nil, fmt.Errorf("%w: %s; --abandon forgets it without touching it",
			identity.ErrPrecondition, restoredText(req.Name))
	}
	if err := s.change(ctx, req.Name, func(d *secret.Database) { d.Deleting = true }); err != nil {
		return nil, err
	}
	return s.describe(req.Name), nil
}

// change edits a database's record, again if the leader wrote it meanwhile.
func (s *Service) change(ctx context.Context, name string, edit func(*secret.Database)) error {
	for try := 0; ; try++ {
		old, err := s.record(name)
		if err != nil {
			return err
		}
		d := *old
		if edit(&d); d == *old {
			return nil
		}
		if _, err = s.cfg.State.PutDatabase(ctx, d); !errors.Is(err, identity.ErrPrecondition) || try == 2 {
			return err
		}
	}
}

// describe returns everything about a database but its passwords.
func (s *Service) describe(name string) *adminv1.Database {
	out := &adminv1.Database{Name: name, State: "deleted", Leases: int32(len(s.cfg.State.Leases(name)))}
	d, ok := s.cfg.State.Database(name)
	if !ok {
		return out
	}
	out.State, out.Trouble = "ready", d.Trouble
	c, err := s.load(name)
	if err != nil {
		c, out.State, out.Trouble = &settings{}, "incomplete", checkup.Reason(err)
	}
	switch {
	case d.Restored:
		out.State = "restored"
	case d.Deleting:
		out.State = "deleting"
	case c.Next != "":
		out.State = "rotating"
	}
	out.Engine, out.Address, out.Database, out.User, out.Group = c.Engine, c.Address, c.Database, c.User, c.Group
	out.Ca, out.NoTls, out.TtlSeconds = c.CA, c.NoTLS, int64(c.TTL/time.Second)
	out.Connections, out.MaxLogins = int32(c.Connections), int32(c.MaxLogins)
	out.MaxLoginsPerIdentity = int32(c.PerIdentity)
	if !c.RotatedAt.IsZero() {
		out.RotatedAt = timestamppb.New(c.RotatedAt)
	}
	return out
}

// ListDatabases leaves out the CAs, which together could exceed a message.
func (s *Service) ListDatabases(context.Context,
	*adminv1.ListDatabasesRequest) (*adminv1.ListDatabasesResponse, error) {
	out := &adminv1.ListDatabasesResponse{}
	for _, d := range s.cfg.State.Databases() {
		one := s.describe(d.Name)
		one.Ca = ""
		out.Databases = append(out.Databases, one)
	}
	return out, nil
}

// ListLeases returns a page of leases.
func (s *Service) ListLeases(_ context.Context, req *adminv1.ListLeasesRequest) (*adminv1.ListLeasesResponse, error) {
	if req.Name != "" {
		if _, err := s.record(req.Name); err != nil {
			return nil, err
		}
	}
	out := &adminv1.ListLeasesResponse{}
	for _, l := range s.cfg.State.Leases(req.Name) {
		if l.Key() <= req.After {
			continue
		}
		one := &adminv1.Lease{
			Id: l.ID, Database: l.Database, Username: dbcreds.Username(l.ID), SpiffeId: l.Identity, State: "creating",
			CreatedAt: timestamppb.New(l.CreatedAt), ExpiresAt: timestamppb.New(l.ExpiresAt),
			Reason: l.Ending, Trouble: s.trouble(l),
		}
		switch {
		case one.Trouble != "":
			one.State = "stuck"
		case l.Ending != "":
			one.State = "ending"
		case l.Made:
			one.State = "active"
		}
		if out.Leases = append(out.Leases, one); len(out.Leases) == leasePage {
			out.Next = l.Key()
			break
		}
	}
	return out, nil
}

// trouble says why a lease that must end is still there; empty: nothing has failed.
func (s *Service) trouble(l *secret.Lease) string {
	switch d, ok := s.cfg.State.Database(l.Database); {
	case !ok || l.Ending == "":
		return ""
	case d.Restored:
		return restoredText(d.Name)
	default:
		return cmp.Or(d.Trouble, l.Trouble)
	}
}

// Examine reports databases that wait for an operator, and logins that cannot be ended. It connects to none.
func (s *Service) Examine(_ context.Context, x *checkup.Report) {
	for _, d := range s.cfg.State.Databases() {
		where, stuck, why := "database "+d.Name, 0, ""
		switch now := s.describe(d.Name); now.State {
		case "restored":
			x.Add(checkup.Error, where, "no login is made or ended, because this cluster was restored from a backup",
				"once the original cluster has stopped for good: countersign database resume "+d.Name)
			continue
		case "incomplete":
			x.Add(checkup.Error, where, now.Trouble, "countersign database add "+d.Name+" --replace, or delete it")
		case "rotating":
			x.Add(checkup.Warning, where, "a rotation of the broker's password has not finished",
				"countersign database rotate "+d.Name)
			x.Command("countersign database rotate " + d.Name)
		}
		for _, l := range s.cfg.State.Leases(d.Name) {
			if t := s.trouble(l); t != "" {
				stuck, why = stuck+1, t
			}
		}
		if stuck > 0 {
			x.Add(checkup.Error, where,
				fmt.Sprintf("%d of its logins cannot be ended, and may still work: %s", stuck, why),
				"remove the cause; the leader keeps trying. countersign database leases "+d.Name+" lists them")
			x.Command("countersign database leases " + d.Name)
		}
	}
}
