package databases

import (
	"cmp"
	"context"
	"fmt"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/secrets/dblogin"
	"countersign.io/countersign/server/checks"
)

// RotateDatabase replaces the broker's password. After a crash between any two steps the settings hold the password
// that counts, and the next rotation finishes this one.
func (s *Service) RotateDatabase(ctx context.Context, req *adminv1.DatabaseRequest) (*adminv1.Database, error) {
	name := req.Name
	_, c, err := s.usable(name)
	if err != nil {
		return nil, err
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
	if err := s.checkSoleUser(ctx, session, name, c); err != nil {
		return nil, err
	}
	// 2. Record the new password. The write also proves that these are the current settings.
	c.Next = cmp.Or(c.Next, dblogin.NewPassword())
	if err := s.save(ctx, name, c); err != nil {
		return nil, err
	}
	// 3. Set it, and see that it works. Only then forget the old one.
	if err = session.SetPassword(ctx, c.Next); err == nil {
		err = s.tryPassword(ctx, c, c.Next)
	} else if session.Lock(ctx) == nil && s.tryPassword(ctx, c, c.Password) == nil {
		// The session still answers, so the statement is over, and it has changed nothing.
		if c.Next = ""; s.save(ctx, name, c) == nil {
			return nil, failed(name, fmt.Errorf("%w. The rotation was cancelled, and the password is unchanged", err))
		}
	}
	if err != nil {
		return nil, failed(name, fmt.Errorf("%w. Members will try both the old and the new password. To finish the "+
			"rotation, run: `countersign database rotate %s`", err, shellword.Quote(name)))
	}
	c.Password, c.Next, c.RotatedAt = c.Next, "", s.cfg.Now()
	if err := s.save(ctx, name, c); err != nil {
		return nil, fmt.Errorf("%w. Members will try both the old and the new password. To finish the rotation, run: "+
			"`countersign database rotate %s`", err, shellword.Quote(name))
	}
	return s.describe(name), nil
}

// checkSoleUser refuses a rotation that would lock out another database with the same broker.
func (s *Service) checkSoleUser(ctx context.Context, session Session, name string, c *settings) error {
	for _, d := range s.cfg.State.Databases() {
		o, err := s.load(d.Name)
		if unlessGone(err) != nil {
			return err
		}
		if err != nil || d.Name == name || o.User != c.User {
			continue
		}
		same := o.Address == c.Address
		if !same && (o.Password == c.Password || o.Password == c.Next || o.Next == c.Password) {
			if same, err = s.sameServer(ctx, session, d.Name); err != nil {
				return fmt.Errorf("%w: the password was not rotated, because database %s may use the same account. "+
					"That database could not be checked (%s). Make sure that it is reachable, and try again",
					identity.ErrPrecondition, d.Name, checks.Reason(err))
			}
		}
		if same {
			return fmt.Errorf("%w: cannot rotate the password, because database %s uses the same management account "+
				"and would be locked out. Give each database its own account",
				identity.ErrPrecondition, d.Name)
		}
	}
	return nil
}

// sameServer marks the session and looks for the mark from the other database, because a server has many addresses.
func (s *Service) sameServer(ctx context.Context, session Session, other string) (bool, error) {
	_, c, err := s.usable(other)
	if err != nil {
		return false, err
	}
	mark := dblogin.NewID()
	if err := session.Claim(ctx, mark); err != nil {
		return false, err
	}
	second, err := s.connect(ctx, other, c)
	if err != nil {
		return false, err
	}
	defer second.Close()
	return second.SeesClaim(ctx, mark)
}
