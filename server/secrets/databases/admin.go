package databases

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/server/secrets/databases/internal/renewals"
)

const leasePage = 1000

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
		return nil, fmt.Errorf("%w: %s. To delete the database's settings without dropping its logins, use --abandon",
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
		edit(&d)
		if d == *old {
			return nil
		}
		if _, err = s.cfg.State.PutDatabase(ctx, d); !errors.Is(err, identity.ErrPrecondition) || try == 2 {
			return err
		}
	}
}

// describe returns everything about a database but its passwords.
func (s *Service) describe(name string) *adminv1.Database {
	out := &adminv1.Database{Name: name, State: "deleted", Leases: int32(len(s.logins(name)))}
	d, ok := s.cfg.State.Database(name)
	if !ok {
		return out
	}
	out.State, out.Trouble = "ready", d.Trouble
	c, err := s.load(name)
	if err != nil {
		c, out.State, out.Trouble = &settings{}, "incomplete", checks.Reason(err)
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
	out.Ca, out.NoTls, out.TtlSeconds = certificatesOf(c.CA), c.NoTLS, int64(c.TTL/time.Second)
	out.Connections, out.MaxLogins = int32(c.Connections), int32(c.MaxLogins)
	out.MaxLoginsPerIdentity = int32(c.PerIdentity)
	out.MaxTtlSeconds = int64(c.maxAge() / time.Second)
	out.ActAsGroup, out.ServerId, out.FollowsRoots = new(c.ActAsGroup), c.ServerID, c.trust.follows
	if c.Engine == dblogin.PostgreSQL && !c.NoTLS {
		out.AllowCleartextPassword = new(!c.NoCleartext)
	}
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
func (s *Service) ListLeases(ctx context.Context, req *adminv1.ListLeasesRequest) (*adminv1.ListLeasesResponse, error) {
	if req.Name != "" {
		if _, err := s.record(req.Name); err != nil {
			return nil, err
		}
	}
	out := &adminv1.ListLeasesResponse{}
	dependents, err := s.dependents(ctx, req)
	if err != nil {
		return nil, err
	}
	unextended := s.unextendedByID(req.Name)
	for _, l := range s.cfg.State.Leases(req.Name) {
		if l.Key() <= req.After {
			continue
		}
		one := &adminv1.Lease{
			Id: l.ID, Database: l.Database, Username: dblogin.Username(l.ID), SpiffeId: l.Identity, State: "creating",
			CreatedAt: timestamppb.New(l.CreatedAt), ExpiresAt: timestamppb.New(l.ExpiresAt),
			Reason: l.Ending, Trouble: s.trouble(l), Dependents: dependents[l.ID],
		}
		switch {
		case l.Dropped:
			one.State = "lost"
		case l.Waits():
			one.State, one.Trouble = "waiting", l.Trouble
		case one.Trouble != "":
			one.State = "stuck"
		case l.Ending != "":
			one.State = "ending"
		case l.Made:
			one.State = "active"
		}
		if noted := unextended[l.ID]; noted != nil && one.Trouble == "" {
			one.Trouble = "not extended because " + renewals.Reason(noted)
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
	case !ok || l.Ending == "" || l.Waits() || l.Dropped:
		return ""
	case d.Restored:
		return restoredText(d.Name)
	default:
		return cmp.Or(d.Trouble, l.Trouble)
	}
}

// Examine reports databases that wait for an operator, logins that cannot be renewed or ended, and risky set-ups.
func (s *Service) Examine(ctx context.Context, x *checks.Report) {
	s.renewals.ExamineStored(ctx, x)
	s.renewals.Examine(ctx, x)
	s.examineRecords(ctx, x)
	s.examineSetups(ctx, x)
}

func subjectOf(d secret.Database) any { return checks.Secret(secret.DatabasePrefix + d.Name) }

func (s *Service) examineRecords(ctx context.Context, x *checks.Report) {
	for d := range checks.Each(ctx, x, s.cfg.State.Databases(), subjectOf) {
		where, stuck, why := place.Database(d.Name), 0, ""
		now := s.describe(d.Name)
		switch now.State {
		case "restored":
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  where,
				Problem: "no logins are created or dropped in this database, because this cluster was restored from " +
					"a backup",
				Remedy: "once the original cluster has stopped permanently, run: `countersign database resume " +
					shellword.Quote(d.Name) + "`",
			})
			continue
		case "incomplete":
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  where,
				Problem:  now.Trouble,
				Remedy: "set all of the database's settings again with \"countersign database add " + d.Name +
					" --replace\", or delete the database",
			})
		case "rotating":
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  where,
				Problem:  "a rotation of the management account's password has not finished",
				Remedy:   "rotate the password again to finish",
				Command:  "countersign database rotate " + d.Name,
			})
		}
		for _, l := range s.cfg.State.Leases(d.Name) {
			if t := s.trouble(l); t != "" {
				stuck, why = stuck+1, t
			}
		}
		s.examineWaiting(x, now)
		s.examineLostExtensions(x, d.Name)
		s.examineRoots(x, d.Name)
		if stuck > 0 {
			x.Put(finding.Finding{
				Severity: checks.Error,
				Subject:  where,
				Problem: fmt.Sprintf("%s cannot be dropped, and may still work: %s",
					prose.Count(stuck, "login", "logins"), why),
				Remedy: "fix the cause, and the leader will drop the logins at its next attempt. " +
					"The list of leases shows which logins are affected",
				Command: "countersign database leases " + d.Name,
				Cause:   finding.OriginOf(where.String()), // its tasks have the same subject
			})
		}
	}
}

// examineWaiting names the logins that stay for the sake of their objects.
func (s *Service) examineWaiting(x *checks.Report, d *adminv1.Database) {
	var working, broken []string
	for _, l := range s.cfg.State.Leases(d.Name) {
		if !l.Waits() {
			continue
		}
		line := dblogin.Username(l.ID) + " (" + strings.TrimPrefix(l.Trouble, secret.LeaseWaits) + ")"
		if keepsRights(l, d.Engine) {
			working = append(working, line)
		} else {
			broken = append(broken, line)
		}
	}
	list, advice := "countersign database leases "+d.Name, "wait for the transactions that hold the locks to finish"
	if d.Engine != dblogin.PostgreSQL {
		advice = "review those objects, and create them again while connected as a permanent account"
	}
	advice += ". The leader will then drop the logins. The list of leases shows which logins are affected"
	describe := func(logins []string, state string) string {
		return fmt.Sprintf("%s %s. This includes %s",
			prose.Count(len(logins), "login", "logins"), state, strings.Join(logins[:min(len(logins), 3)], ", "))
	}
	if len(working) > 0 {
		what := describe(working, "can no longer connect, but cannot be dropped because of dependent database objects")
		if d.Engine != dblogin.PostgreSQL {
			what += ". " + definersBreak
		}
		x.Put(finding.Finding{
			Severity: checks.Warning,
			Subject:  place.Database(d.Name),
			Problem:  what,
			Remedy:   advice,
			Command:  list,
		})
	}
	if len(broken) > 0 {
		x.Put(finding.Finding{
			Severity: checks.Error,
			Subject:  place.Database(d.Name),
			Problem:  describe(broken, "lost access and all privileges, so dependent database objects no longer work"),
			Remedy:   advice,
			Command:  list,
		})
	}
}
