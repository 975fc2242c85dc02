package providers

import (
	"strings"
	"testing"

	"countersign.io/countersign/identity"
)

func TestClaimsThatSingleOutAWorkload(t *testing.T) {
	const own = "https://ci.example.org"
	for _, c := range []struct {
		provider     identity.Provider
		narrow, wide string
	}{
		{
			identity.Provider{Issuer: "https://GitLab.com"}, "sub project_id project_path job_project_id",
			"job_namespace_id job_namespace_path source_namespace_id job_source user_login ci_config_ref_uri new",
		},
		{identity.Provider{Issuer: own, Preset: "gitlab"}, "project_id", "runner_id new"},
		{identity.Provider{Issuer: own, Require: []string{"namespace_id=72"}}, "project_id", "job_source new"},
		{identity.Provider{Issuer: own, Require: []string{"root_namespace_id=7"}}, "project_id", "user_login new"},
		{
			identity.Provider{Issuer: own, Preset: "github"}, "sub:repo sub:repository_owner:acme:repository_id",
			"sub:repository_owner sub:job_workflow_ref sub:repository_owner:repo-a:repository_visibility",
		},
		{
			identity.Provider{Issuer: "https://token.actions.githubusercontent.com/acme"},
			"repository repository_id workflow_ref", "actor job_workflow_ref repo_property_team new",
		},
		{identity.Provider{Issuer: own + "/_services/token"}, "repository", "new"},
		{identity.Provider{Issuer: "https://sts.windows.net/t/"}, "oid xms_mirid", "ver idtyp groups"},
		{identity.Provider{Issuer: "accounts.google.com"}, "email", gceClaims + "instance_creation_timestamp"},
		{identity.Provider{Issuer: own, Preset: "aws"}, "sub", awsClaims + "ec2_role_delivery"},
		{identity.Provider{Issuer: "https://agent.buildkite.com"}, "pipeline_id", "organization_slug build_branch"},
		{identity.Provider{Issuer: "https://notgitlab.com"}, "new", "job_namespace_id job_source ref"},
	} {
		for claims, want := range map[string]bool{c.narrow: true, c.wide: false} {
			for claim := range strings.FieldsSeq(claims) {
				e := &identity.Entry{Selectors: []identity.Selector{identity.Selector("idp:claim:" + claim + ":x")}}
				if singlesOut(&c.provider, e) != want {
					t.Errorf("%+v: %s counts: %t", c.provider, claim, !want)
				}
			}
		}
	}
}

func TestSharedIssuersForPeople(t *testing.T) {
	const entra = "https://login.microsoftonline.com/"
	for issuer, c := range map[string]struct{ accepted, ci bool }{
		"https://accounts.google.com":                       {accepted: true},
		entra + "11111111-2222-3333-4444-555555555555/v2.0": {accepted: true},
		entra + personalTenant + "/v2.0":                    {},
		entra + "common/v2.0":                               {},
		"https://gitlab.com":                                {accepted: true, ci: true},
		"https://token.actions.githubusercontent.com":       {ci: true},
	} {
		err := checkTenant(&identity.Provider{Issuer: issuer, Login: &identity.Login{}})
		if (err == nil) != c.accepted {
			t.Errorf("%s for people: %v", issuer, err)
		}
		if checkTenant(&identity.Provider{Issuer: issuer}) == nil {
			t.Errorf("%s is accepted for workloads without a condition", issuer)
		}
		if platformAt(issuer).ci != c.ci {
			t.Errorf("%s is a CI system: %t", issuer, !c.ci)
		}
	}
}
