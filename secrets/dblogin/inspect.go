package dblogin

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"time"
)

// TryLogin makes a login, connects with it, and drops it. Call Lock first. Nobody learns the password, and the name is
// the same each time, so the next call removes what a crash left.
func (s *Session) TryLogin(ctx context.Context) error {
	user := fmt.Sprintf("cs_trial_%.8x", sha256.Sum256([]byte(s.target.User+"\x00"+s.target.Database)))
	l := Login{Password: NewPassword(), Life: time.Minute, Connections: 1}
	s.hidden = append(s.hidden, l.Password)
	return s.step(ctx, "testing a login", func(ctx context.Context) error {
		if err := s.engine.drop(ctx, user); err != nil {
			return err
		}
		err := s.engine.create(ctx, user, l)
		if err == nil {
			err = s.engine.signIn(ctx, user, l.Password)
		}
		if errors.Is(err, ErrPassword) {
			err = errors.New("the database rejected the password of a newly created login. Check the database's " +
				"authentication rules")
		}
		return withFailure(err, s.engine.drop(ctx, user))
	})
}

// Warnings names the group's rights and settings that logins do not get, as found by the last Probe or Create.
func (s *Session) Warnings() []string { return s.engine.shortcomings() }

// SeesClaim reports whether another session has claimed this ID. If so, both sessions are on the same server.
func (s *Session) SeesClaim(ctx context.Context, id string) (seen bool, err error) {
	err = s.stepOn(ctx, "looking for", id, func(ctx context.Context, user string) (err error) {
		seen, err = s.engine.hasClaim(ctx, user)
		return err
	})
	return seen, err
}

// Logins returns the IDs of the logins that are in the group, whichever cluster made them.
func (s *Session) Logins(ctx context.Context) (ids []string, err error) {
	err = s.step(ctx, "listing the logins", func(ctx context.Context) error {
		users, err := s.engine.members(ctx)
		ids = idsOf(users)
		return err
	})
	return ids, err
}

// CanEnd checks that the broker may end these logins, which another broker made. The error says what to grant.
func (s *Session) CanEnd(ctx context.Context, ids []string) error {
	return s.step(ctx, "taking over the existing logins", func(ctx context.Context) error {
		return s.engine.canEnd(ctx, usersOf(ids))
	})
}
