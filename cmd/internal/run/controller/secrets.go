//go:build !nocontroller

package controller

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	secretv1 "countersign.io/countersign/api/secret/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/secrets/secret"
)

// remoteSecrets is the controller.SecretSource that asks a member.
type remoteSecrets struct {
	client adminv1.SecretSyncsClient
	// admitted fails unless the members know this controller as an admin.
	admitted func(context.Context) error
}

func (r remoteSecrets) ReadForSync(ctx context.Context, resource string, sel []identity.Selector,
	name, have string) (*secretv1.Secret, time.Time, error) {
	req := &adminv1.ReadForSyncRequest{Resource: resource, Name: name, Have: have}
	for _, s := range sel {
		req.Selectors = append(req.Selectors, string(s))
	}
	res, err := r.client.ReadForSync(ctx, req)
	// A refusal of the controller itself, as while its entry is replaced, must not empty every Secret of the cluster.
	if api.Code(err) == codes.PermissionDenied {
		if err := r.admitted(ctx); err != nil {
			return nil, time.Time{}, fmt.Errorf("%w: the controller has no access: %v", identity.ErrUnavailable, err)
		}
		res, err = r.client.ReadForSync(ctx, req) // it may have been admitted just now
	}
	switch api.Code(err) {
	case codes.OK:
		if res.Secret.GetName() == name {
			return res.Secret, api.TimeFromWire(res.Until), nil
		}
		err = fmt.Errorf("%w: the member did not return the requested secret %s. This is probably a bug in Countersign",
			identity.ErrUnavailable, name)
	case codes.InvalidArgument:
		if secret.CheckName(name) == nil { // the fault is in the call, such as too many labels on the namespace
			return nil, time.Time{}, fmt.Errorf("%w: asking a member: %v", identity.ErrUnavailable, err)
		}
		err = api.FromStatus(err)
	case codes.Unavailable:
		err = api.FromStatus(err)
	case codes.PermissionDenied, codes.NotFound: // a decision, which withdraws the value
		err = api.FromStatus(err)
	default: // also a member of a release without this call
		err = fmt.Errorf("%w: asking a member: %v", identity.ErrUnavailable, err)
	}
	return nil, time.Time{}, err
}
