package secrets

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"countersign.io/countersign/api"
	secretv1 "countersign.io/countersign/api/secret/v1"
	workloadv1 "countersign.io/countersign/api/workload/v1"
	"countersign.io/countersign/attestor"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// Sockets identifies callers. *workloadapi.Server implements it, and describes the methods.
type Sockets interface {
	grpc.ServiceRegistrar
	Attest(ctx context.Context) (attestor.Func, error)
	WatchIdentities(ctx context.Context, send func(*identity.Update) error) error
	BeforeSend(ctx context.Context, size int) error
	ChargeMemberCall(ctx context.Context, refused bool)
}

type service struct {
	secretv1.UnsafeSecretsServer
	sockets Sockets
	store   *Store
}

// Register adds the service Secrets to the sockets.
func Register(sockets Sockets, store *Store) {
	secretv1.RegisterSecretsServer(sockets, &service{sockets: sockets, store: store})
}

// exact keeps an error's own code, which the sockets would reduce to the few of the Workload API.
func exact(err error) error {
	if api.Code(err) == codes.Internal {
		return err // the sockets log it
	}
	return api.ToStatus(err)
}

// serve wraps a call that is no stream.
func serve[R proto.Message](ctx context.Context, s *service, call func(attestor.Func) (R, error)) (none R, _ error) {
	attest, err := s.sockets.Attest(ctx)
	if err != nil {
		return none, err
	}
	resp, err := call(attest)
	s.sockets.ChargeMemberCall(ctx, err != nil) // a failure may have been tried at several members
	if err == nil {
		err = s.sockets.BeforeSend(ctx, proto.Size(resp))
	}
	if err != nil {
		return none, exact(err)
	}
	return resp, nil
}

// relay passes a call on to a member.
func relay[R proto.Message](ctx context.Context, s *service, once bool,
	call func(context.Context, secretv1.BrokerClient, *workloadv1.Evidence) (R, error)) (R, error) {
	return serve(ctx, s, func(attest attestor.Func) (resp R, _ error) {
		c, err := s.store.identify(ctx, attest)
		if err != nil {
			return resp, err
		}
		err = s.store.ask(ctx, c, 0, once, 0,
			func(ctx context.Context, conn grpc.ClientConnInterface, ev *workloadv1.Evidence) (_ uint64, err error) {
				resp, err = call(ctx, secretv1.NewBrokerClient(conn), ev)
				return 0, err
			})
		return resp, err
	})
}

func (s *service) Get(ctx context.Context, req *secretv1.GetRequest) (*secretv1.Secret, error) {
	sel, err := ParseSelector(req.Name)
	if err != nil {
		return nil, err
	}
	return serve(ctx, s, func(attest attestor.Func) (*secretv1.Secret, error) {
		got, err := s.store.Get(ctx, attest, sel.Name, req.Version)
		if err != nil {
			return nil, err
		}
		return selected(got, sel)
	})
}

// selected returns the secret with only the selected part as its value.
func selected(s *secretv1.Secret, sel Selector) (*secretv1.Secret, error) {
	value, err := sel.Pick(s.Value)
	if err != nil {
		return nil, err
	}
	return withValue(s, value), nil
}

func withValue(s *secretv1.Secret, value []byte) *secretv1.Secret {
	return &secretv1.Secret{
		Name: s.Name, Version: s.Version, Id: s.Id, Value: value, Receipt: s.Receipt,
		CreatedAt: s.CreatedAt, ExpiresAt: s.ExpiresAt, RefreshAt: s.RefreshAt,
	}
}

// Watch sends the fields of one name one after the other, all of one version.
func (s *service) Watch(req *secretv1.WatchRequest, stream grpc.ServerStreamingServer[secretv1.Update]) error {
	if len(req.Names) == 0 || len(req.Names) > MaxNames {
		return fmt.Errorf("%w: the request watches %d secrets, expected 1 to %d",
			identity.ErrInvalid, len(req.Names), MaxNames)
	}
	if len(req.Uses) > MaxNames {
		return fmt.Errorf("%w: cannot watch secrets, because the client's request has too many items in its field "+
			"\"uses\" (%d, the limit is %d)",
			identity.ErrInvalid, len(req.Uses), MaxNames)
	}
	for _, use := range req.Uses {
		if _, err := ParseSelector(Selector{use.Name, use.Field}.String()); err != nil {
			return err
		}
	}
	whole := Request{
		Have: map[string]string{}, OwnLogins: req.OwnLogins, Receipts: req.Receipts, Uses: req.Uses,
		CallsHold: req.CallsHold, MergesCA: req.MergesCa,
	}
	selectors := map[string][]Selector{}
	for _, text := range req.Names {
		sel, err := ParseSelector(text)
		if err != nil {
			return err
		}
		if selectors[sel.Name] == nil {
			whole.Names, whole.Have[sel.Name] = append(whole.Names, sel.Name), req.Have[text]
		} else if whole.Have[sel.Name] != req.Have[text] { // it lacks a field of that login
			delete(whole.Have, sel.Name)
		}
		selectors[sel.Name] = append(selectors[sel.Name], sel)
		whole.Uses = append(whole.Uses, &secretv1.Use{Name: sel.Name, Field: sel.Field})
	}
	ctx := stream.Context()
	attest, err := s.sockets.Attest(ctx)
	if err != nil {
		return err
	}
	for range selectors {
		s.sockets.ChargeMemberCall(ctx, false)
	}
	err = s.store.Watch(ctx, attest, s.sockets.WatchIdentities, whole, func(changed []State) error {
		for _, st := range changed {
			for _, sel := range selectors[st.Name] {
				u, why := &secretv1.Update{Name: sel.String(), IdentityEndsAt: api.TimeToWire(st.Until)}, st.Err
				if u.Unchanged = st.confirms(); u.Unchanged {
					u.Secret = st.Secret
				} else if why == nil {
					u.Secret, why = selected(st.Secret, sel)
				}
				if why != nil {
					u.Withdrawn = api.ErrorToWire(api.ToStatus(why))
				}
				if err := s.sockets.BeforeSend(ctx, proto.Size(u)); err != nil {
					return err
				}
				if err := stream.Send(u); err != nil {
					return err
				}
			}
		}
		return nil
	})
	s.sockets.ChargeMemberCall(ctx, errors.Is(err, identity.ErrDenied))
	return exact(err)
}

// Put is sent once, because a second try could make a second version.
func (s *service) Put(ctx context.Context, req *secretv1.PutRequest) (*secretv1.PutResponse, error) {
	if err := secret.CheckName(req.Name); err != nil {
		return nil, err
	}
	return relay(ctx, s, true,
		func(ctx context.Context, b secretv1.BrokerClient, ev *workloadv1.Evidence) (*secretv1.PutResponse, error) {
			return b.WriteSecret(ctx, &secretv1.WriteSecretRequest{Evidence: ev, Put: req})
		})
}

func (s *service) List(ctx context.Context, req *secretv1.ListRequest) (*secretv1.ListResponse, error) {
	return relay(ctx, s, false,
		func(ctx context.Context, b secretv1.BrokerClient, ev *workloadv1.Evidence) (*secretv1.ListResponse, error) {
			return b.ListSecretNames(ctx, &secretv1.ListSecretNamesRequest{Evidence: ev, List: req})
		})
}

func (s *service) Transit(ctx context.Context, req *secretv1.TransitRequest) (*secretv1.TransitResponse, error) {
	return relay(ctx, s, false,
		func(ctx context.Context, b secretv1.BrokerClient, ev *workloadv1.Evidence) (*secretv1.TransitResponse, error) {
			return b.UseTransit(ctx, &secretv1.UseTransitRequest{Evidence: ev, Transit: req})
		})
}
