package issuance

import (
	"context"
	"fmt"
	"slices"
	"time"

	"countersign.io/countersign/attestor/vaultlogin"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/server/calls/rpc"
)

// ProveForVault is ProveUntil for a token at the port for Vault's clients. Its selectors must never be used to issue an
// SVID. The caller limits the rate, and keeps the text of errors from strangers.
func (s *Service) ProveForVault(ctx context.Context, token string,
	settings vaultlogin.Settings) (_ vaultlogin.Proof, until time.Time, _ error) {
	sel, until, err := s.proveProvided(ctx, token)
	if err != nil {
		return vaultlogin.Proof{}, until, err
	}
	if sel == nil {
		proof, err := s.proveKubernetesForVault(ctx, token, settings)
		return proof, until, err
	}

	if provider, _ := identity.ProviderOf(sel); !slices.Contains(settings.Providers, provider) {
		return vaultlogin.Proof{}, until, fmt.Errorf("%w: the token is from identity provider %q. If its workloads "+
			"should log in as Vault clients, add the provider to %s",
			identity.RefusedToken, provider, vaultlogin.ProvidersSetting)
	}
	return vaultlogin.Proof{Selectors: sel}, until, nil
}

// proveKubernetesForVault takes none of the slots of VerifyToken, which agents need for their attestation.
func (s *Service) proveKubernetesForVault(ctx context.Context, token string,
	settings vaultlogin.Settings) (vaultlogin.Proof, error) {
	start := time.Now()
	claims, restriction, err := s.cfg.Pods.VerifyForVault(ctx, token, settings)
	s.cfg.RPC.Timed(ctx, rpc.WorkToken, start, err)
	if err != nil && !s.VerifierCurrent() {
		return vaultlogin.Proof{}, errVerifierBehind
	}
	if err != nil {
		return vaultlogin.Proof{}, markToken(err)
	}

	sel := claims.Selectors()
	if restriction == vaultlogin.AccountToken {
		sel = slices.DeleteFunc(sel, func(x identity.Selector) bool { return x.Value() == "" })
	} else if err := s.checkNodeOf(claims); err != nil {
		return vaultlogin.Proof{}, err
	}

	sel, err = s.withFacts(ctx, rpc.CallOf(ctx), claims, sel)
	return vaultlogin.Proof{Selectors: sel, Restriction: restriction}, err
}
