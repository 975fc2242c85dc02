package dblogin

import (
	"context"
	"errors"
	"strings"
)

// CopySettings gives a PostgreSQL login the settings of a new one, if nothing else in its defaults differs. Call it
// only after Compare has returned OtherSettings. If a difference remains, it has changed nothing. Open sessions
// keep the old settings.
func (s *Session) CopySettings(ctx context.Context, id string) (remains Difference, err error) {
	p, ok := s.engine.(*postgres)
	if !ok {
		return OtherSettings, errors.ErrUnsupported
	}

	err = s.stepOn(ctx, "copying the group's settings to", id, func(ctx context.Context, user string) (err error) {
		remains, err = p.copySettings(ctx, user)
		return err
	})
	return remains, err
}

func (p *postgres) copySettings(ctx context.Context, user string) (Difference, error) {
	difference, want, err := p.compareDefaults(ctx, user)
	if err != nil || difference != OtherSettings {
		return difference, err
	}
	settings, err := p.loginSettings(ctx)
	if err != nil {
		return difference, err
	}

	// One transaction does it all, so no session begins with a part of the settings, and a crash leaves the old ones.
	var have digest
	err = p.beginReplacingSettings(ctx, user, settings)
	if err == nil {
		have, err = p.digestOf(ctx, user)
	}
	if err == nil {
		if differing := have.differingSettings(want); len(differing) > 0 {
			return OtherProtectedSetting(differing[0]), p.exec(ctx, "ROLLBACK")
		}
		err = p.recordSettings(ctx, user)
	}
	if err != nil {
		return difference, errors.Join(blameTransaction(err), p.exec(ctx, "ROLLBACK"))
	}
	return NoDifference, p.exec(ctx, "COMMIT")
}

// beginReplacingSettings starts a transaction that the caller must end. RESET ALL silently keeps the settings that the
// management account may not change, so the caller must also check the result.
func (p *postgres) beginReplacingSettings(ctx context.Context, user string, settings []setting) error {
	databases, err := p.column(ctx, `SELECT datname FROM pg_db_role_setting JOIN pg_roles r ON r.oid = setrole
		LEFT JOIN pg_database d ON d.oid = setdatabase WHERE rolname = $1`, user)
	if err != nil {
		return err
	}

	statements := []string{"BEGIN"}
	for _, name := range databases {
		statements = append(statements, setting{Database: name}.alter(user)+" RESET ALL")
	}
	return p.exec(ctx, append(statements, p.configuring(user, settings)...)...)
}

// recordSettings updates the settings in the login's comment, if it has one. Otherwise handOverDefaults would take the
// copy for the login's own change, and would repeat it for the group, even after an admin has changed the group again.
func (p *postgres) recordSettings(ctx context.Context, user string) error {
	was, err := p.column(ctx, `SELECT description FROM pg_roles r
		JOIN pg_shdescription ON objoid = r.oid AND classoid = 'pg_authid'::regclass
		WHERE rolname = $2 AND split_part(description, chr(10), 1) = `+defaultsHeader, p.target.Group, user)
	if err != nil || len(was) == 0 {
		return err
	}

	now, err := p.column(ctx, "SELECT "+defaultsOfRole+" FROM pg_roles r WHERE rolname = $2", p.target.Group, user)
	if err != nil {
		return err
	}
	return p.exec(ctx, commenting(user, withSettingsOf(was[0], strings.Join(now, ""))))
}
