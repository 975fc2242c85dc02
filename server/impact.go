package server

import (
	"context"

	"google.golang.org/protobuf/proto"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/admin/impact"
	"countersign.io/countersign/server/change/view"
)

// viewedState has a view's reads, and the other methods of the store.
type viewedState struct {
	*view.View
	storedState
}

// storedState puts the store's methods one level below the view's.
type storedState struct{ State }

// issuerFor returns issuance as it would decide with the records of a view.
func (s *Server) issuerFor(v *view.View) impact.Issuer {
	state := viewedState{v, storedState{s.cfg.State}}
	providers := s.providers.With(state, state)
	return s.issuance.With(state, s.access.With(state, providers.Loose), providers)
}

// addReadersToDestroy lets the trial that destroys a whole secret name its readers. Secrets do not take the path of
// package write, which does that for the other records.
func (s *Server) addReadersToDestroy(t trials) {
	const method = adminv1.Secrets_DestroySecret_FullMethodName
	plain := t.byMethod[method]
	run := func(ctx context.Context, m proto.Message) (*adminv1.PreviewResponse, error) {
		preview, err := plain.run(ctx, m)
		if req := m.(*adminv1.DestroySecretRequest); err == nil && req.Version == 0 {
			destruction := view.Change{Old: &secret.Secret{Name: req.Name}}
			preview.InUse = s.planner.InUse(ctx, view.New(s.cfg.State, destruction))
		}
		return preview, err
	}
	t.byMethod[method] = trial{request: plain.request, run: run}
}
