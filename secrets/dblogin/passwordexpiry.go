package dblogin

import (
	"context"
	"fmt"
)

// passwordWarningDays is how long before its expiry the management account's password is reported.
const passwordWarningDays = "14"

func passwordExpires(at, remedy string) *Advice {
	return &Advice{
		Fault: true,
		Problem: fmt.Sprintf("the management account's password expires at %s. From then on, no login can be created, "+
			"extended or revoked", at),
		Remedy: remedy,
	}
}

func (p *postgres) adviseOnPasswordExpiry(ctx context.Context) (*Advice, error) {
	expiry, err := p.column(ctx, `SELECT to_char(rolvaliduntil AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS"Z"')
		FROM pg_roles WHERE rolname = session_user
		AND rolvaliduntil BETWEEN now() AND now() + $1::int * interval '1 day'`, passwordWarningDays)
	if len(expiry) == 0 {
		return nil, err
	}
	return passwordExpires(expiry[0], fmt.Sprintf("a new password does not change that time. As an administrator, set "+
		"a later time, or run this SQL: `ALTER ROLE %s VALID UNTIL 'infinity';`", pgQuote(p.target.User))), nil
}

// adviseOnPasswordExpiry waits for the last fifth of a short lifetime, so that a rotation always ends the warning.
func (m *maria) adviseOnPasswordExpiry(ctx context.Context) (*Advice, error) {
	accounts := `SELECT JSON_VALUE(Priv, '$.password_last_changed') + 0 AS set_at,
		COALESCE(NULLIF(JSON_VALUE(Priv, '$.password_lifetime') + 0, -1), @@default_password_lifetime) AS days
		FROM mysql.global_priv`
	if m.isMySQL {
		accounts = `SELECT UNIX_TIMESTAMP(password_last_changed) AS set_at,
			COALESCE(password_lifetime, @@default_password_lifetime) AS days FROM mysql.user`
	}

	expiry, err := m.column(ctx, `SELECT
		DATE_FORMAT('1970-01-01' + INTERVAL (set_at + days * 86400) SECOND, '%Y-%m-%dT%TZ')
		FROM (`+accounts+` WHERE CAST(CONCAT(User, '@', Host) AS BINARY) = CAST(CURRENT_USER() AS BINARY)) own
		WHERE days > 0 AND set_at + (days - LEAST(days / 5, `+passwordWarningDays+`)) * 86400 < UNIX_TIMESTAMP()`)
	if len(expiry) == 0 {
		return nil, err
	}
	const advice = `replace the password before then with "countersign database rotate NAME"`
	return passwordExpires(expiry[0], advice), nil
}
