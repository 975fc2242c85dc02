package providers

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"countersign.io/countersign/attestor/node"
	"countersign.io/countersign/identity"
)

// preset describes the tokens of a platform.
type preset struct {
	issuer string // empty: each installation or account has its own
	// shared lists the hosts whose keys sign tokens for every customer of the platform.
	shared []string
	// tenant lists the claims that identify a customer and are never given to another. Names are, after a deletion.
	tenant []string
	// claims become selectors. They leave out what the caller or a stranger chooses, such as the branch of a fork.
	claims []string
}

const (
	awsClaims = "https%3A//sts%2Eamazonaws%2Ecom/." // the object https://sts.amazonaws.com/
	gceClaims = "google.compute_engine."
	// personalTenant is the tid of everybody's personal Microsoft account.
	personalTenant = "9188040d-6c67-4c5b-b112-36a304b66dad"
)

var entraTenant = regexp.MustCompile(`^/[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}/`)

var presets = map[string]preset{
	"github": {
		issuer: "https://token.actions.githubusercontent.com",
		shared: []string{"token.actions.githubusercontent.com"},
		tenant: []string{"repository_owner_id", "repository_id", "enterprise_id"},
		claims: []string{
			"check_run_id", "enterprise_id", "environment", "event_name", "job_workflow_ref", "ref", "ref_protected",
			"ref_type", "repository", "repository_id", "repository_owner", "repository_owner_id", "run_id",
			"runner_environment", "workflow_ref",
		},
	},
	"gitlab": {
		issuer: "https://gitlab.com",
		shared: []string{"gitlab.com"},
		tenant: []string{"namespace_id", "project_id"},
		claims: []string{
			"ci_config_ref_uri", "environment", "environment_protected", "job_id", "namespace_id", "namespace_path",
			"pipeline_source", "project_id", "project_path", "ref", "ref_protected", "ref_type", "runner_environment",
		},
	},
	"nomad": {
		claims: []string{"nomad_allocation_id", "nomad_job_id", "nomad_namespace", "nomad_service", "nomad_task"},
	},
	"aws": {
		claims: []string{
			awsClaims + "aws_account", awsClaims + "ec2_source_instance_arn", awsClaims + "lambda_source_function_arn",
			awsClaims + "org_id", awsClaims + "source_region",
		},
	},
	"gcp": {
		issuer: "https://accounts.google.com",
		shared: []string{"accounts.google.com"},
		tenant: []string{gceClaims + "project_number", gceClaims + "project_id", "sub"},
		claims: []string{
			"email", gceClaims + "instance_id", gceClaims + "project_id", gceClaims + "project_number",
			gceClaims + "zone", gceClaims + "instance_name",
		},
	},
	"azure": {
		shared: []string{"sts.windows.net", "login.microsoftonline.com"},
		tenant: []string{"tid"},
		claims: []string{"appid", "azp", "oid", "tid", "xms_az_rid", "xms_mirid"},
	},
}

// complete fills in the defaults and what the preset knows, and sorts the lists.
func complete(p *identity.Provider) error {
	if p.Preset != "" {
		known, ok := presets[p.Preset]
		if !ok {
			return fmt.Errorf("%w: unknown --preset %.100q, expected one of %s", identity.ErrInvalid, p.Preset,
				strings.Join(slices.Sorted(maps.Keys(presets)), ", "))
		}
		p.Issuer, p.Claims = cmp.Or(p.Issuer, known.issuer), slices.Concat(p.Claims, known.claims)
	}
	if p.Preset == "azure" {
		tenants := required(p, "tid")
		if p.Audience == "" || len(tenants) != 1 {
			return fmt.Errorf("%w: --preset azure needs --audience and exactly one --require tid=TENANT-ID. With "+
				"--agents, the audience is %s. For other uses, see docs/identities/ci-jobs.md",
				identity.ErrInvalid, node.AzureAudience)
		}
		p.Issuer = cmp.Or(p.Issuer, "https://sts.windows.net/"+tenants[0]+"/")
	}
	p.Audience = cmp.Or(p.Audience, "countersign")
	p.Require = slices.Compact(slices.Sorted(slices.Values(p.Require)))
	p.Claims = slices.Compact(slices.Sorted(slices.Values(p.Claims)))
	return nil
}

// azureWarning names the drawback of a provider's audience, or returns "". Each of Azure's national clouds has a
// Resource Manager of its own.
func azureWarning(p *identity.Provider) string {
	switch {
	case p.Preset != "azure":
	case strings.HasPrefix(p.Audience, "https://management."):
		return "tokens for this audience also work at Azure Resource Manager, and members see them. Use managed " +
			"identities that have no Azure role"
	case p.Agents:
		return "agents cannot join if the audience is your own application, because Azure identifies the machine " +
			"only in tokens for Azure services. Use --audience " + node.AzureAudience
	}
	return ""
}

// required returns the values that the conditions accept for a claim.
func required(p *identity.Provider, claim string) (values []string) {
	for _, condition := range p.Require {
		if value, ok := strings.CutPrefix(condition, claim+"="); ok {
			values = append(values, value)
		}
	}
	return values
}

// checkTenant refuses a shared issuer without a condition on the tenant, with or without its preset.
func checkTenant(p *identity.Provider) error {
	host, path := hostOf(p.Issuer)
	if slices.Contains(required(p, "tid"), personalTenant) || strings.Contains(path, personalTenant) {
		return fmt.Errorf("%w: tid=%s is the tenant of all personal Microsoft accounts. Use your organization's "+
			"tenant ID",
			identity.ErrInvalid, personalTenant)
	}
	// People get nothing without a role binding, and at these issuers that names what only one customer has: a hosted
	// domain, an address, the path of a group, or a group of the tenant in the issuer's URL.
	if p.Login != nil && (host == "accounts.google.com" || host == "gitlab.com" || entraTenant.MatchString(path)) {
		return nil
	}
	for _, known := range presets {
		if slices.Contains(known.shared, host) &&
			!slices.ContainsFunc(known.tenant, func(claim string) bool { return len(required(p, claim)) > 0 }) {
			return fmt.Errorf("%w: %s issues tokens to anyone, for any audience. Add --require %s=ID to accept only "+
				"your own tokens. You must require the claim %s, because names can change owners",
				identity.ErrInvalid, host, known.tenant[0], strings.Join(known.tenant, " or "))
		}
	}
	return nil
}
