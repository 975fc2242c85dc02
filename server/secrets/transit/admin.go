package transit

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/secrets/transit"
)

// listPage is small, because a list opens each key.
const listPage = 100

// CreateTransitKey never replaces a key.
func (s *Service) CreateTransitKey(ctx context.Context,
	req *adminv1.CreateTransitKeyRequest) (*adminv1.TransitKey, error) {
	if err := checkName(req.Name); err != nil {
		return nil, err
	}
	key, err := transit.New(s.cfg.TrustDomain.Name(), req.Name, req.Type, s.cfg.Now())
	if err != nil {
		return nil, err
	}
	err = s.store(ctx, req.Name, key, "")
	if errors.Is(err, secret.ErrConflict) {
		return nil, fmt.Errorf("%w: transit key %s. To add a version to it, run: `countersign transit rotate %s`",
			identity.ErrExists, req.Name, shellword.Quote(req.Name))
	}
	if err != nil {
		return nil, err
	}
	return describe(req.Name, key, key.Oldest())
}

func (s *Service) store(ctx context.Context, name string, key *transit.Key, ifID string) error {
	data, err := key.Marshal()
	if err != nil {
		return err
	}
	defer clear(data)
	_, err = s.cfg.Records.StoreInternal(ctx, secret.TransitPrefix+name, data, ifID)
	return err
}

// RotateTransitKey adds a version.
func (s *Service) RotateTransitKey(ctx context.Context, req *adminv1.TransitKeyRequest) (*adminv1.TransitKey, error) {
	return s.change(ctx, req.Name, func(k *transit.Key) (*transit.Key, error) {
		next, err := k.Rotate(s.cfg.Now())
		if err == nil && next.Oldest() > k.Oldest() && k.Kubernetes() && !req.KubernetesRewritten {
			return nil, errInUse(req.Name, fmt.Sprintf("this rotation permanently deletes version %d", k.Oldest()))
		}
		return next, err
	})
}

// UpdateTransitKey sets the minimum version.
func (s *Service) UpdateTransitKey(ctx context.Context,
	req *adminv1.UpdateTransitKeyRequest) (*adminv1.TransitKey, error) {
	return s.change(ctx, req.Name, func(k *transit.Key) (*transit.Key, error) {
		next, err := k.WithMinimum(req.MinVersion)
		if err == nil && next.Minimum() > k.Minimum() && k.Kubernetes() && !req.KubernetesRewritten {
			return nil, errInUse(req.Name, fmt.Sprintf("versions below %d would no longer decrypt", req.MinVersion))
		}
		return next, err
	})
}

// change compares and sets. Overwriting another admin's rotation would lose what that version has encrypted.
func (s *Service) change(ctx context.Context, name string,
	edit func(*transit.Key) (*transit.Key, error)) (*adminv1.TransitKey, error) {
	for attempt := 1; ; attempt++ {
		old, err := s.load(name)
		if err != nil {
			return nil, err
		}
		key, err := edit(old.Key)
		if err != nil {
			return nil, err
		}
		if err = s.store(ctx, name, key, old.id); err == nil {
			return describe(name, key, key.Oldest())
		}
		if !errors.Is(err, secret.ErrConflict) || attempt == attempts {
			return nil, err
		}
		if err := s.cfg.ReadBarrier(ctx); err != nil {
			return nil, fmt.Errorf("asking the leader for the newest state of transit key %s: %w", name, err)
		}
	}
}

// DeleteTransitKey also deletes a damaged key.
func (s *Service) DeleteTransitKey(ctx context.Context,
	req *adminv1.TransitKeyRequest) (*adminv1.DeleteTransitKeyResponse, error) {
	if err := checkName(req.Name); err != nil {
		return nil, err
	}
	for attempt := 1; ; attempt++ {
		ifID, err := s.checkDeletion(req)
		if err != nil {
			return nil, err
		}
		if err = s.cfg.Records.DeleteInternal(ctx, secret.TransitPrefix+req.Name, ifID); err == nil {
			return &adminv1.DeleteTransitKeyResponse{}, nil
		}
		if !errors.Is(err, secret.ErrConflict) || attempt == attempts {
			return nil, explain(req.Name, err)
		}
		if err := s.cfg.ReadBarrier(ctx); err != nil {
			return nil, fmt.Errorf("asking the leader for the newest state of transit key %s: %w", req.Name, err)
		}
	}
}

// GetTransitKey describes a key with all its versions.
func (s *Service) GetTransitKey(_ context.Context, req *adminv1.GetTransitKeyRequest) (*adminv1.TransitKey, error) {
	key, err := s.load(req.Name)
	if err != nil {
		return nil, err
	}
	return describe(req.Name, key.Key, key.Oldest())
}

// ListTransitKeys describes each key with its newest version. A key that cannot be opened hides no other.
func (s *Service) ListTransitKeys(_ context.Context,
	req *adminv1.ListTransitKeysRequest) (*adminv1.ListTransitKeysResponse, error) {
	names, next, err := s.cfg.State.SecretNames(secret.TransitPrefix, req.PageToken, listPage)
	if err != nil {
		return nil, err
	}
	res := &adminv1.ListTransitKeysResponse{NextPageToken: next}
	for _, name := range names {
		name = strings.TrimPrefix(name, secret.TransitPrefix)
		key, err := s.load(name)
		if errors.Is(err, identity.ErrNotFound) { // it was just deleted
			continue
		}
		var described *adminv1.TransitKey
		if err == nil {
			described, err = describe(name, key.Key, key.Newest())
		}
		if err != nil {
			described = &adminv1.TransitKey{Name: name, Damage: identity.Printable(err.Error())}
		}
		res.Keys = append(res.Keys, described)
	}
	return res, nil
}

// describe returns the public parts of a key, with its versions from first on.
func describe(name string, key *transit.Key, first uint32) (*adminv1.TransitKey, error) {
	out := &adminv1.TransitKey{
		Name: name, Type: key.Type(), Version: key.Newest(), MinVersion: key.Minimum(), Kubernetes: key.Kubernetes(),
	}
	for n := first; n <= key.Newest(); n++ {
		created, public, err := key.Describe(n)
		if err != nil {
			return nil, err
		}
		out.Versions = append(out.Versions,
			&adminv1.TransitKeyVersion{Version: n, CreatedAt: api.TimeToWire(created), PublicKey: public})
	}
	return out, nil
}
