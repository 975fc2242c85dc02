package breadth

import (
	"crypto/rand"
	"fmt"
)

// otherInputs returns the secrets, the exports of other products and the pods of as many teams, by file name.
func otherInputs(teams int) map[string]any {
	secrets := object{}
	var spire, consul, pods []object
	for i := range teams {
		t := fmt.Sprint("t", i)
		for _, directory := range []string{"a0", "a1", "a2", "a3", "shared", "pay"} {
			secrets[t+"/"+directory+"/key"] = object{"password": rand.Text()}
		}

		for j := range entriesPerTeam {
			spire = append(spire, object{
				"id":        fmt.Sprint(t, "-", j),
				"spiffe_id": object{"trust_domain": trustDomain, "path": fmt.Sprint("/old/", t, "/a", j)},
				"parent_id": object{"trust_domain": trustDomain, "path": "/spire/agent/x509pop/" + t},
				"selectors": []object{{"type": "unix", "value": fmt.Sprint("uid:", 1000+j)}},
			})
		}

		for j := range 5 {
			sources := []object{{"Name": "*", "Action": "deny"}}
			for k := 1; k <= 3; k++ {
				sources = append(sources, object{"Name": fmt.Sprint("t", (i+k)%teams, "-a", k), "Action": "allow"})
			}
			consul = append(consul, object{
				"Kind": "service-intentions", "Name": fmt.Sprint(t, "-a", j), "Sources": sources,
			})
		}

		pods = append(pods, object{
			"apiVersion": "v1", "kind": "Pod", "metadata": object{"name": "web", "namespace": t},
			"spec": object{"containers": []object{{"name": "web", "image": "web"}}},
		})
	}
	return map[string]any{
		"secrets.json": secrets, "spire.json": object{"entries": spire}, "consul.json": consul,
		"vault.json": vaultExport(teams), "pods.json": object{"apiVersion": "v1", "kind": "List", "items": pods},
	}
}

// vaultExport has six roles for each team, each with a policy of its own.
func vaultExport(teams int) object {
	export := object{
		"sys/mounts": object{"secret/": object{"type": "kv", "options": object{"version": "2"}}},
		"sys/auth":   object{"kubernetes/": object{"type": "kubernetes", "accessor": "k"}},
		"sys/policies/acl/default": object{
			"policy": `path "auth/token/lookup-self" {capabilities = ["read"]}`,
		},
		"identity/entity/id/": []string{}, "identity/group/id/": []string{},
		"identity/mfa/login-enforcement/": []string{},
	}

	var roles, directories []string
	for i := range teams {
		t := fmt.Sprint("t", i)
		var secrets []string
		for j := range 6 {
			account, role := fmt.Sprint("a", j), fmt.Sprint(t, "-a", j)
			roles, secrets = append(roles, role), append(secrets, account)
			export["sys/policies/acl/"+role] = object{
				"policy": fmt.Sprintf(`path "secret/data/%s/%s*" {capabilities = ["read"]}`, t, account),
			}
			if j == 0 {
				account = "*"
			}
			export["auth/kubernetes/role/"+role] = object{
				"bound_service_account_names": []string{account}, "bound_service_account_namespaces": []string{t},
				"token_policies": []string{role},
			}
		}
		directories = append(directories, t+"/")
		export["secret/metadata/"+t+"/"] = secrets
	}

	export["secret/metadata/"], export["auth/kubernetes/role/"] = directories, roles
	export["sys/policies/acl/"] = append([]string{"default"}, roles...)
	return export
}
