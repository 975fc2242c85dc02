package databases

import (
	"context"

	"countersign.io/countersign/dbcreds"
	"countersign.io/countersign/internal/adapt"
	"countersign.io/countersign/internal/revocation"
	"countersign.io/countersign/internal/state/epoch"
)

// needs is Config with the complete interfaces in place of the released ones: see package adapt.
type needs struct {
	Config
	State fullState
	Open  func(ctx context.Context, t dbcreds.Target, password string) (fullSession, error)
}

type fullState interface {
	State
	addedState
}

type addedState interface {
	History() epoch.History
	Level() uint32
	Revocations() *revocation.Set
}

type fullSession interface {
	Session
	addedSession
}

type addedSession = adapt.Session

func resolve(cfg Config) needs {
	n := needs{Config: cfg}
	n.State = struct {
		State
		addedState
	}{cfg.State, adapt.StateOf(cfg.State)}
	n.Open = func(ctx context.Context, t dbcreds.Target, password string) (fullSession, error) {
		session, err := cfg.Open(ctx, t, password)
		if err != nil {
			return nil, err
		}
		return struct {
			Session
			addedSession
		}{session, adapt.SessionOf(session)}, nil
	}
	return n
}
