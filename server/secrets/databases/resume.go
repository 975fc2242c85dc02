package databases

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/checks"
)

// maxNamed is how many logins a warning names.
const maxNamed = 20

// ResumeDatabase lifts the hold of a restore, even if the database cannot be reached: the password may be out of date.
// It then reports the logins that have no lease. It ends them only on request, because another cluster may use the
// same group.
func (s *Service) ResumeDatabase(ctx context.Context, req *adminv1.DatabaseRequest) (*adminv1.Database, error) {
	name := req.Name
	if err := s.change(ctx, name, func(d *secret.Database) { d.Restored = false }); err != nil {
		return nil, err
	}
	unknown, err := s.unknownLogins(ctx, name)
	if req.EndUnknown {
		if err == nil {
			err = s.adopt(ctx, name, unknown)
		}
		if err != nil {
			return nil, fmt.Errorf("%w. The database was resumed, but its unknown logins may still work. To revoke "+
				"them, run the command again", err)
		}
		out := s.describe(name)
		out.Warnings = append(out.Warnings, fmt.Sprintf("%s being dropped",
			prose.Count(len(unknown), "login without a lease is", "logins without a lease are")))
		return out, nil
	}
	out := s.describe(name)
	if err != nil {
		out.Warnings = append(out.Warnings, "logins that were created after the backup may still work, and cannot be "+
			"listed ("+checks.Reason(err)+"). Fix that, and then run: `countersign database resume "+
			shellword.Quote(name)+"`")
	}
	if len(unknown) > 0 {
		var users []string
		for _, id := range unknown[:min(len(unknown), maxNamed)] {
			users = append(users, dblogin.Username(id))
		}
		out.Warnings = append(out.Warnings, fmt.Sprintf("%s no lease in this cluster and may still work, including "+
			"%s. Unless %s",
			prose.Count(len(unknown), "login has", "logins have"), strings.Join(users, ", "),
			endUnknownUnless(name, out.Engine)))
	}
	return out, nil
}

// endUnknownUnless returns the advice on logins without a lease, from after its first word, "unless".
func endUnknownUnless(name, engine string) string {
	reasons := "another cluster uses the same database group"
	if engine != dblogin.PostgreSQL {
		reasons += ", or one of these logins is the DEFINER of a trigger or other object that must keep working"
	}
	return reasons + ", restart any programs that still use such logins, and then drop the logins: " +
		"`countersign database resume " + shellword.Quote(name) + " --end-unknown`"
}

func (s *Service) unknownLogins(ctx context.Context, name string) ([]string, error) {
	_, c, err := s.usable(name)
	if err != nil {
		return nil, err
	}
	session, err := s.connect(ctx, name, c)
	if err != nil {
		return nil, err
	}
	defer session.Close()
	// Leases end and begin meanwhile, so those from before and after the listing both count.
	before := s.cfg.State.Leases("")
	ids, err := session.Logins(ctx)
	if err != nil {
		return nil, failed(name, err)
	}
	// A lease is committed before its login is made. After a write, this member therefore has those of all listed.
	d, err := s.record(name)
	if err != nil {
		return nil, err
	}
	if _, err := s.cfg.State.PutDatabase(ctx, *d); err != nil {
		return nil, err
	}
	return withoutLease(ids, slices.Concat(before, s.cfg.State.Leases(""))), nil
}

// adopt gives logins leases that are marked as ending, so that the leader ends them like any others.
func (s *Service) adopt(ctx context.Context, name string, ids []string) error {
	now := s.cfg.Now().UTC()
	for i, id := range ids {
		if i == maxLogins {
			return failed(name, fmt.Errorf("only the first %d leftover database logins are being dropped. Repeat the "+
				"command for the rest", i))
		}
		_, err := s.cfg.State.PutLease(ctx, secret.Lease{
			ID: id, Database: name, Identity: "unknown", CreatedAt: now, ExpiresAt: now.Add(time.Second), Made: true,
			Ending: "it had no lease",
		})
		if err != nil {
			return err
		}
	}
	return nil
}
