package identity

import (
	"errors"
	"testing"
	"time"
)

func TestJoinTokenAdmitsOnceForItsPurpose(t *testing.T) {
	now := time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)
	for name, c := range map[string]struct {
		change func(*JoinToken)
		want   error
	}{
		"a new token":      {func(*JoinToken) {}, nil},
		"an agent's token": {func(j *JoinToken) { j.Purpose = JoinAgent }, ErrDenied},
		"a used token":     {func(j *JoinToken) { j.UsedAt = now }, ErrPrecondition},
		"a revoked token":  {func(j *JoinToken) { j.RevokedAt = now }, ErrUnauthenticated},
		"an expired token": {func(j *JoinToken) { j.ExpiresAt = now }, ErrUnauthenticated},
	} {
		j := &JoinToken{Purpose: JoinServer, ExpiresAt: now.Add(time.Second)}
		c.change(j)
		if err := j.Admits(JoinServer, now); !errors.Is(err, c.want) {
			t.Errorf("a member joins with %s: got the error %v, want %v", name, err, c.want)
		}
	}
}
