package dblogin

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"
)

// OldestSessions returns, by ID, when the oldest open session of each login began, by the database's clock. It omits
// the logins that have no session on this server. MariaDB and MySQL do not know the time, so it is zero there.
func (s *Session) OldestSessions(ctx context.Context) (map[string]time.Time, error) {
	byID := map[string]time.Time{}
	err := s.step(ctx, "listing the logins' sessions", func(ctx context.Context) error {
		byUser, err := s.engine.oldestSessions(ctx)
		for user, began := range byUser {
			if id, ok := strings.CutPrefix(user, Username("")); ok {
				byID[id] = began
			}
		}
		return err
	})
	return byID, err
}

// oldestSessions counts a session as very old if the management account may not see when it began.
func (p *postgres) oldestSessions(ctx context.Context) (map[string]time.Time, error) {
	rows, err := p.column(ctx, "SELECT "+pgMicroseconds("min(coalesce(backend_start, 'epoch'))")+` || ' ' || usename
		FROM pg_stat_activity WHERE usename ~ '^cs_' GROUP BY usename`)
	if err != nil {
		return nil, err
	}

	oldest := map[string]time.Time{}
	for _, row := range rows {
		began, user, _ := strings.Cut(row, " ")
		if oldest[user], err = parseMicroseconds(began); err != nil {
			return nil, err
		}
	}
	return oldest, nil
}

func (m *maria) oldestSessions(ctx context.Context) (map[string]time.Time, error) {
	users, err := m.column(ctx, "SELECT DISTINCT USER FROM information_schema.PROCESSLIST WHERE USER LIKE 'cs%'")
	oldest := map[string]time.Time{}
	for _, user := range users {
		oldest[user] = time.Time{}
	}
	return oldest, err
}

// pgMicroseconds turns an SQL expression for a time into one that parseMicroseconds can read, whatever DateStyle says.
func pgMicroseconds(expression string) string {
	return "(extract(epoch FROM " + expression + ") * 1000000)::bigint"
}

func parseMicroseconds(text string) (time.Time, error) {
	microseconds, err := strconv.ParseInt(text, 10, 64)
	if err != nil {
		return time.Time{}, fmt.Errorf("reading a time from the database: %w", err)
	}
	return time.UnixMicro(microseconds), nil
}
