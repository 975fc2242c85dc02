package providers

import (
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

// tenantWide lists the claims of the presets' platforms whose value anybody can have who may create a repository or a
// machine in the tenant. It is for issuers that are not known, which may be installations of those platforms.
var tenantWide = []string{
	"enterprise", "enterprise_id", "repository_owner", "repository_owner_id", "namespace_id", "namespace_path",
	"tid", "hd", awsClaims + "aws_account", awsClaims + "org_id", awsClaims + "source_region",
	gceClaims + "project_id", gceClaims + "project_number", gceClaims + "zone",
	"environment", "environment_protected", "event_name", "pipeline_source", "ref", "ref_protected", "ref_type",
	"repository_visibility", "runner_environment", "workflow", "head_ref", "base_ref", "run_attempt", "run_number",
	"ref_path", "deployment_tier", "environment_action", "project_visibility", "user_access_level", "email_verified",
	"sha", "workflow_sha", "nomad_task", "nomad_service", gceClaims + "instance_name",
	"job_namespace_id", "job_namespace_path", "source_namespace_id", "source_namespace_path", "root_namespace_id",
	"root_namespace_path", "job_source", "groups_direct", "ci_config_ref_uri", "ci_config_sha", "runner_id",
	"job_workflow_ref", "job_workflow_sha",
}

// Loose explains why an entry matches too many of its provider's tokens to give an admin's or a guarded ID, or returns
// "". Members ask at every such issuance, so the order in which entry and provider were made does not matter.
func (s *Service) Loose(e *identity.Entry) string {
	name, _ := identity.ProviderOf(e.Selectors)
	if name == "" {
		return ""
	}
	p, ok := s.cfg.Store.Provider(name)
	if !ok {
		p = &identity.Provider{}
	}
	if singlesOut(p, e) {
		return ""
	}
	known, claims, sub := platformOf(p), "the repository, the service account", "sub"
	if known.singling != nil {
		claims = strings.Join(known.singling, ", ")
	}
	if known.subjectKeys != nil {
		sub = "a sub that names the repository"
	}
	return "the entry selects only claims that any job or machine of the tenant can have, or that provider " + name +
		" already requires. Add a selector for " + claims + " or " + sub
}

// singlesOut reports whether a selector of the entry tells apart the workloads of one of the provider's tenants. Each
// value that a condition accepts counts as a tenant.
func singlesOut(p *identity.Provider, e *identity.Entry) bool {
	known := platformOf(p).singling
	return slices.ContainsFunc(e.Selectors, func(x identity.Selector) bool {
		claim, value, _ := strings.Cut(x.Value(), ":")
		switch {
		case x.Name() != identity.SelectorClaim:
			return false
		case claim == "sub":
			return platformOf(p).subjectSinglesOut(value)
		case slices.Contains(required(p, claim), value):
			return false
		case known != nil:
			return slices.Contains(known, claim)
		}
		chosenByCaller := strings.HasPrefix(claim, awsClaims+"request_tags.")
		return !chosenByCaller && !slices.Contains(tenantWide, claim)
	})
}
