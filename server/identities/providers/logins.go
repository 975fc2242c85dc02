package providers

import (
	"context"
	"fmt"
	"slices"

	"countersign.io/countersign/attestor/kube"
	"countersign.io/countersign/identity"
)

// A job chooses the audience of its token, and some CI systems add the groups of whoever started it. What no job can
// choose is a nonce. So where one issuer signs for both, only the nonce tells a login from a job's token.

// jobClaims are claims that only the tokens of jobs have. They give away a CI system at any address.
var jobClaims = []string{"pipeline_id", "ci_config_ref_uri", "job_workflow_ref", "runner_environment",
	"nomad_allocation_id"}

// whyNonce says why the logins of a provider need a nonce, or returns "".
func (s *Service) whyNonce(p *identity.Provider) string {
	switch {
	case p.Login == nil || p.Login.AllowNoNonce:
		return ""
	case platformAt(p.Issuer).ci:
		return "its issuer is a CI system"
	case slices.ContainsFunc(s.cfg.Store.Providers(), func(o identity.Provider) bool {
		return o.Login == nil && o.Issuer == p.Issuer && o.Name != p.Name
	}):
		return "its issuer is registered for workloads too"
	}
	return ""
}

// NeedsNonce reports whether the logins of a provider need a nonce.
func (s *Service) NeedsNonce(p *identity.Provider) bool { return s.whyNonce(p) != "" }

// VerifyLogin returns the person that an ID token of the named provider proves.
func (s *Service) VerifyLogin(ctx context.Context, provider string, token []byte, nonce string) (*kube.Person, error) {
	s.Load() // reads show a change before watchers hear of it
	person, err := s.cfg.Verifier.VerifyLogin(ctx, provider, token, nonce)
	if err != nil {
		return nil, refusal(err)
	}
	if person.HasNonce {
		return person, nil
	}
	if i := slices.IndexFunc(jobClaims, func(claim string) bool { return len(person.Claims[claim]) > 0 }); i >= 0 {
		return nil, fmt.Errorf("%w: cannot log in with a CI job's token (it has the claim %s and no nonce). Use a "+
			"registration entry to give the job a role instead (docs/identities/ci-jobs.md)",
			identity.RefusedToken, jobClaims[i])
	}
	if why := s.whyNonce(person.Provider); why != "" {
		return nil, fmt.Errorf("%w: the ID token has no nonce. Provider %s needs one, because %s. Log in without "+
			"--device. If no CI job or other workload can get a token for this client ID, an admin can repeat "+
			"\"countersign idp add NAME\" with --replace --allow-no-nonce",
			identity.RefusedToken, provider, why)
	}
	return person, nil
}

// AddUserInfo completes a person from the provider's UserInfo endpoint.
func (s *Service) AddUserInfo(ctx context.Context, person *kube.Person, accessToken string) error {
	if err := s.cfg.Verifier.AddUserInfo(ctx, person, accessToken); err != nil {
		return refusal(err)
	}
	return nil
}

// loginWarnings says what a registration means for logins, be it for people or for workloads of the same issuer.
func (s *Service) loginWarnings(p *identity.Provider) (warnings []string) {
	const device = "logins with provider %s need a nonce, because %s. \"countersign login --device\" fails unless " +
		"the provider sends a nonce in the device flow (see --allow-no-nonce)"
	if p.Login == nil {
		for _, o := range s.cfg.Store.Providers() {
			if o.Login != nil && o.Name != p.Name && o.Issuer == p.Issuer && !o.Login.AllowNoNonce {
				warnings = append(warnings, fmt.Sprintf(device, o.Name, "its issuer is registered for workloads too"))
			}
		}
		return warnings
	}
	if why := s.whyNonce(p); why != "" {
		warnings = append(warnings, fmt.Sprintf(device, p.Name, why))
	}
	if p.Login.AllowNoNonce {
		warnings = append(warnings, "with --allow-no-nonce, a workload that gets a token of this issuer for the "+
			"audience "+p.Audience+" can log in as a person")
	}
	if p.Login.ClientSecret != "" {
		warnings = append(warnings, "members give the client secret to anyone who asks. Use it only for an OAuth "+
			"client of the desktop type, whose secret is not confidential")
	}
	return warnings
}
