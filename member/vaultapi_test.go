package member

import (
	"context"
	"errors"
	"testing"
	"time"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/vaultapi"
)

func TestVaultPortOfALaggingMember(t *testing.T) {
	denied, later := identity.ErrDenied, identity.ErrUnavailable
	unseen, now := errors.Join(denied, identity.ErrNotFound), time.Now()
	for name, row := range map[string]struct {
		age                          time.Duration
		before, barrier, after, want error
	}{
		"new entry":     {0, denied, nil, nil, nil},
		"deleted entry": {0, denied, nil, denied, denied},
		"no leader":     {0, denied, context.DeadlineExceeded, denied, later},
		"new pod":       {0, unseen, nil, unseen, later},
		"forgotten pod": {time.Hour, unseen, nil, unseen, denied},
	} {
		verdict := row.before
		v := vaultSecrets{
			checkSVID: func(string, identity.Basis) error { return verdict },
			catchUp:   func(context.Context) error { verdict = row.after; return row.barrier },
			now:       func() time.Time { return now },
		}
		if _, err := v.establish(t.Context(), vaultapi.Caller{Issued: now.Add(-row.age)}); !errors.Is(err, row.want) {
			t.Errorf("%s: %v, want %v", name, err, row.want)
		}
	}
}

func TestVaultTokenCapsLogins(t *testing.T) {
	v := vaultSecrets{checkSVID: func(string, identity.Basis) error { return nil }}
	end := time.Now().Add(time.Minute)
	if _, p, err := v.principal(t.Context(), vaultapi.Caller{Until: end}); err != nil || !p.Capped ||
		!p.Until.Equal(end) {
		t.Errorf("capped %v until %v: %v", p.Capped, p.Until, err)
	}
}
