package providers

import (
	"net/url"
	"slices"
	"strings"

	"countersign.io/countersign/identity"
)

// platform is what is known about the tokens of an issuer, with or without a preset.
type platform struct {
	preset string
	hosts  []string // of its issuers; a leading dot stands for any subdomain
	path   string   // that its issuers have on any host
	// marks are claims of this platform alone. A condition on one identifies an installation at any address.
	marks []string
	ci    bool // its jobs choose the audience of their tokens
	// singling lists the claims, beside sub, whose value a new project or machine of the same tenant cannot have. A
	// claim that the platform adds later does not count until somebody has read what it means. Left out on purpose: who
	// started a job, and a shared definition that any project may include (job_workflow_ref, ci_config_ref_uri).
	singling []string
	// subjectKeys is set where a tenant composes sub from KEY:VALUE parts. sub then counts only with one of these keys.
	subjectKeys []string
}

var platforms = []platform{
	{
		preset: "github", ci: true, hosts: []string{"token.actions.githubusercontent.com", ".ghe.com"},
		path: "/_services/token", marks: []string{"repository_owner_id", "repository_owner"},
		singling:    []string{"repository", "repository_id", "workflow_ref", "run_id", "check_run_id"},
		subjectKeys: []string{"repo", "repository", "repository_id", "workflow_ref", "run_id", "check_run_id"},
	},
	{
		preset: "gitlab", ci: true, hosts: []string{"gitlab.com", ".gitlab-dedicated.com"},
		marks: []string{
			"namespace_id", "namespace_path", "job_namespace_id", "job_namespace_path", "source_namespace_id",
			"source_namespace_path", "root_namespace_id", "root_namespace_path", "groups_direct", "project_path",
		},
		singling: []string{
			"project_id", "project_path", "job_project_id", "job_project_path", "source_project_id",
			"source_project_path", "pipeline_id", "job_id",
		},
	},
	{
		preset: "nomad", marks: []string{"nomad_namespace", "nomad_job_id"},
		singling: []string{"nomad_namespace", "nomad_job_id", "nomad_allocation_id"},
	},
	{
		preset: "aws", hosts: []string{".tokens.sts.global.api.aws"},
		marks: []string{awsClaims + "aws_account", awsClaims + "org_id"},
		singling: []string{
			awsClaims + "principal_id", awsClaims + "ec2_source_instance_arn", awsClaims + "lambda_source_function_arn",
		},
	},
	{
		preset: "gcp", hosts: []string{"accounts.google.com"},
		singling: []string{"email", "azp", gceClaims + "instance_id"},
	},
	{
		preset: "azure", hosts: []string{"sts.windows.net", "login.microsoftonline.com", "login.microsoftonline.us"},
		singling: []string{"oid", "appid", "azp", "xms_az_rid", "xms_mirid"},
	},
	{ci: true, hosts: []string{"oidc.circleci.com"}, singling: []string{"oidc%2Ecircleci%2Ecom/project-id"}},
	{ci: true, hosts: []string{"agent.buildkite.com"}, singling: []string{"pipeline_id", "pipeline_slug", "job_id"}},
	{ci: true, hosts: []string{"api.bitbucket.org"}, singling: []string{"repositoryUuid", "pipelineUuid", "stepUuid"}},
	{
		ci: true, hosts: []string{"app.terraform.io", "app.eu.terraform.io"},
		singling: []string{"terraform_workspace_id", "terraform_full_workspace", "terraform_run_id"},
	},
	// The claims of these have not been read, so the rule for unknown issuers applies.
	{ci: true, hosts: []string{"vstoken.dev.azure.com", "oidc.codefresh.io", ".semaphoreci.com", ".app.spacelift.io"}},
}

// subjectSinglesOut reports whether only one workload can have that sub. A GitHub organization may give all of its
// repositories the same, such as repository_owner:acme. A sub without keys is from an issuer that only resembles it.
func (p platform) subjectSinglesOut(sub string) bool {
	return p.subjectKeys == nil || !strings.Contains(sub, ":") ||
		slices.ContainsFunc(p.subjectKeys, func(key string) bool { return strings.Contains(":"+sub, ":"+key+":") })
}

// hostOf returns an issuer's host in lower case, and its path.
func hostOf(issuer string) (host, path string) {
	host = issuer // Google also issues tokens without the scheme
	if u, err := url.Parse(issuer); err == nil && u.Host != "" {
		host, path = u.Hostname(), u.Path
	}
	return strings.TrimSuffix(strings.ToLower(host), "."), path
}

// platformAt returns the zero platform for an unknown issuer.
func platformAt(issuer string) platform {
	host, path := hostOf(issuer)
	for _, known := range platforms {
		if known.path != "" && strings.HasPrefix(path, known.path) || slices.ContainsFunc(known.hosts,
			func(h string) bool { return h == host || h[0] == '.' && strings.HasSuffix(host, h) }) {
			return known
		}
	}
	return platform{}
}

// platformOf knows a provider by its issuer, or else by its preset, or else by its conditions.
func platformOf(p *identity.Provider) platform {
	if known := platformAt(p.Issuer); known.hosts != nil {
		return known
	}
	for _, known := range platforms {
		marked := slices.ContainsFunc(known.marks, func(claim string) bool { return len(required(p, claim)) > 0 })
		if p.Preset != "" && p.Preset == known.preset || p.Preset == "" && marked {
			return known
		}
	}
	return platform{}
}
