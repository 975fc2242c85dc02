package databases

import (
	"context"
	"errors"
	"fmt"

	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/secrets/dblogin"
)

func dependencyID(name string) probe.ID { return probe.ID{Kind: probe.Database, Name: name} }

// Dependencies lists the databases in which this member may have to create a login.
func (s *Service) Dependencies() (all []probe.Dependency) {
	for _, d := range s.cfg.State.Databases() {
		_, c, err := s.usable(d.Name)
		if err != nil || d.Deleting { // a restored cluster must not touch the database, and Examine says so
			continue
		}
		all = append(all, probe.Dependency{
			ID: dependencyID(d.Name), Version: c.version,
			OnDemand: len(s.logins(d.Name)) == 0, // so that a serverless database can pause
			Try:      func(ctx context.Context) error { return s.tryDatabase(ctx, d.Name, c.Address) },
		})
	}
	return all
}

// tryDatabase connects anew, as the creation of a login does. An open session would outlast its password, and would
// hold one of the few connections that are reserved for revoking logins.
func (s *Service) tryDatabase(ctx context.Context, name, address string) error {
	slot := s.slots("probes of "+address, 1)
	select {
	case slot <- struct{}{}:
		defer func() { <-slot }()
	case <-ctx.Done():
		return fmt.Errorf("timed out waiting for the tests of other databases on the server %s", address)
	}
	_, c, err := s.usable(name)
	if err != nil {
		return probe.NotVerified.On(err)
	}
	session, err := s.connect(ctx, name, c)
	if err != nil {
		return err
	}
	defer session.Close()
	return session.CanCreate(ctx)
}

// rejectionMark says how a rejected password is treated. MySQL and MariaDB can lock an account after failed logins, so
// their probes and background tasks pause. PostgreSQL does not count failed logins.
func rejectionMark(engine string) probe.Mark {
	if engine == dblogin.PostgreSQL {
		return probe.Certain
	}
	return probe.Rejected
}

// passwordRejected reports whether a further connection would only count towards locking the management account.
func (s *Service) passwordRejected(name string) bool {
	return errors.Is(s.cfg.Probes.Result(dependencyID(name)).Err, probe.Rejected)
}

// isCurrent reports whether c is still the stored version of a database's settings. The rejection of a password that
// a rotation has just replaced must not pause the probes of its successor.
func (s *Service) isCurrent(name string, c *settings) bool {
	stored, err := s.load(name)
	return err == nil && stored.version == c.version
}
