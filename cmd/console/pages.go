package console

import (
	"context"
	"fmt"
	"html/template"
	"maps"
	"net/url"
	"strconv"
	"strings"
	"time"

	"countersign.io/countersign/api"
	"countersign.io/countersign/api/words"
	"countersign.io/countersign/cmd/internal/auditwords"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/duration"
)

// pageRows is the length of every paged list.
const pageRows = 50

// otherPages lists the pages behind the first screen and the search.
func otherPages() []page {
	// These parts make members read their audit logs.
	fromLog := func(name, title string, load func(context.Context, request) (any, error), on ...kind) part {
		return part{name: name, title: title, load: load, costly: true, on: append(on, onTime)}
	}
	return []page{
		{path: "identity", title: "Identity", nav: "search", subject: "id", parts: []part{{
			name: "identity", title: "Sources and permissions", load: loadIdentity,
			on: []kind{onEntries, onKube, onRules, onSecrets, onRefusals, onRevocations, onTime},
		}}},
		{path: "entries", title: "Entries", parts: []part{
			{name: "entry-list", title: "Registration entries", on: []kind{onEntries, onTime}, load: loadEntries},
		}},
		{path: "explain", title: "Explain a missing identity", nav: "search", form: "explain-form", parts: []part{{
			name: "nearest-entries", title: "Closest entries", on: []kind{onEntries, onKube, onRevocations, onTime},
			load: loadNearestEntries,
		}}},
		{path: "entry", title: "Entry", nav: "entries", subject: "id", parts: []part{
			{name: "entry", title: "Details", on: []kind{onEntries}, load: loadEntry},
			fromLog("entry-events", "Issued SVIDs and changes", loadEntryEvents, onEntries),
		}},
		{path: "agents", title: "Agents", parts: []part{
			{name: "agent-list", title: "All agents", on: []kind{onAgents, onTime}, load: loadAgents},
		}},
		{path: "agent", title: "Agent", nav: "agents", subject: "id", named: true, parts: []part{
			{name: "agent", title: "State", on: []kind{onAgents, onTime}, load: loadAgent},
			{
				name: "agent-workloads", title: "Workloads", costly: true, on: []kind{onAgents, onTime},
				load: loadAgentWorkloads,
			},
			fromLog("agent-events", "SVID requests", loadAgentEvents),
		}},
		{path: "services", title: "Services", subject: "name", form: "services-form", parts: []part{
			{name: "service-failures", title: "Failing workloads", costly: true, on: []kind{onTime}, load: loadFailing},
			fromLog("service-graph", "Who calls whom", loadServices, onRules),
		}},
		{path: "rules", title: "Intentions", form: "rules-form", parts: []part{
			{name: "rule-verdict", title: "Explanation", on: []kind{onRules, onRevocations, onTime}, load: loadVerdict},
			{name: "rule-list", title: "Who may call whom", on: []kind{onRules}, load: loadRules},
		}},
		{path: "rule", title: "Intention", nav: "rules", subject: "id", named: true, parts: []part{
			{name: "rule", title: "Details", half: true, on: []kind{onRules}, load: loadRule},
			{
				name: "rule-delivery", title: "Delivery to agents", half: true, load: loadRuleDelivery,
				on: []kind{onRules, onAgents, onTime},
			},
		}},
		{path: "secrets", title: "Secrets", subject: "path", form: "secrets-form", parts: []part{
			{name: "policy-list", title: "Policies", on: []kind{onSecrets}, load: loadPolicies},
			{name: "secret-list", title: "Names", on: []kind{onSecrets}, load: loadSecrets},
		}},
		{path: "secret", title: "Secret", nav: "secrets", subject: "name", form: "secret-form", parts: []part{
			{
				name: "secret", title: "Permissions and versions", load: loadSecret,
				on: []kind{onSecrets, onRevocations, onTime},
			},
			fromLog("secret-uses", "Reads", loadSecretUses),
		}},
		{path: "federation", title: "Federation", parts: []part{{
			name: "federation-list", title: "Federated trust domains", load: loadFederations,
			on: []kind{onFederation, onTime},
		}}},
		{path: "acme", title: "ACME", parts: []part{{
			name: "acme-list", title: "Accounts", load: loadACMEAccounts, costly: true, on: []kind{onTime},
		}}},
		{path: "revocations", title: "Revocations", parts: []part{
			{name: "revocation-list", title: "Current revocations", on: []kind{onRevocations}, load: loadRevocations},
		}},
		{path: "teams", title: "Scopes and roles", parts: []part{
			{name: "scope-list", title: "Scopes", on: []kind{onRoles}, load: loadScopes},
			{name: "binding-list", title: "Role bindings", on: []kind{onRoles}, load: loadRoleBindings},
		}},
		{path: "audit", title: "Audit log", form: "audit-form", parts: []part{
			fromLog("audit-events", "Events, newest first", loadAudit, onAudit, onRefusals),
		}},
		{path: "record", title: "Audit record", nav: "audit", subject: "id", parts: []part{
			fromLog("audit-record", "Details", loadRecord),
		}},
	}
}

// pageFuncs are the template functions that know the admin API.
func pageFuncs() template.FuncMap {
	return template.FuncMap{
		"agentState": words.AgentState, "agentNode": words.AgentNode, "privileges": words.Privileges,
		"federationState": words.FederationState, "intention": api.IntentionFromWire,
		"shortDuration": shortDuration, "mismatch": words.Mismatch, "workloadName": workloadName,
		"explainLink": explainLink, "ruleText": ruleText, "withoutScheme": withoutScheme, "unmatched": unmatched,
		"ruleName": ruleName, "agentName": agentName, "subjectLink": subjectLink,
		"recordLink": recordLink, "policyLink": policyLink,
		"sentence": sentence, "changedRule": changedRule, "eventRows": eventRows, "reason": reason,
		"isVersion":      auditwords.IsVersion,
		"isDefaultEntry": func(id string) bool { return (&identity.Entry{ID: id}).IsDefault() },
		"nameLink":       nameLink, "commandOn": commandOn, "list": func(s ...string) []string { return s },
	}
}

// nameLink returns the page of a SPIFFE ID, or nothing for a pattern, a template or any other text.
func nameLink(name string) string {
	if !exactID(name) {
		return ""
	}
	if isAgentID(name) {
		return link("agent", "id", name)
	}
	return link("identity", "id", name)
}

func exactID(name string) bool {
	p, err := identity.ParsePattern(name)
	return err == nil && !strings.HasSuffix(string(p), "*")
}

// commandOn is command for a command that takes a name. A name that begins with a dash must not pass for a flag.
func commandOn(words, name string, flags ...string) template.HTML {
	if strings.HasPrefix(name, "-") {
		return command(words, append(flags, "--", name)...)
	}
	return command(words, append([]string{name}, flags...)...)
}

// A pager holds the links below a list. An empty one leads nowhere.
type pager struct{ First, Next string }

// pager keeps the rest of the query. next holds, in turn, the parameters that mark a position and their values on the
// next page; all are empty on the last.
func (r request) pager(path string, next ...string) (p pager) {
	first, following := url.Values{}, url.Values{}
	maps.Copy(first, r.query)
	later := false
	for i := 0; i < len(next); i += 2 {
		later = later || first.Get(next[i]) != ""
		first.Del(next[i])
		if next[i+1] != "" {
			following.Set(next[i], next[i+1])
		}
	}
	if later {
		p.First = strings.TrimSuffix(path+"?"+first.Encode(), "?")
	}
	if len(following) > 0 {
		maps.Copy(following, first)
		p.Next = path + "?" + following.Encode()
	}
	return p
}

// window cuts a page out of a list that the member does not page. skip is the position as the query has it.
func window[T any](all []T, skip string, rows int) (part []T, next string) {
	from, _ := strconv.Atoi(skip)
	if from < 0 || from >= len(all) { // the list has shrunk since the link was made
		from = 0
	}
	if from+rows < len(all) {
		return all[from : from+rows], strconv.Itoa(from + rows)
	}
	return all[from:], ""
}

// field returns a parameter without the spaces that come with pasting, and as the UTF-8 that the API needs.
func (r request) field(key string) string {
	return strings.ToValidUTF8(strings.TrimSpace(r.query.Get(key)), "\uFFFD")
}

// lookBack returns the parameter "since" of a page that adds up audit records.
func (r request) lookBack(byDefault time.Duration) (time.Duration, error) {
	text := r.field("since")
	if text == "" {
		return byDefault, nil
	}
	d, err := duration.Parse(text)
	if err != nil || d <= 0 {
		return 0, fmt.Errorf("%w: since %.40q must be a positive duration, such as 24h", identity.ErrInvalid, text)
	}
	return d, nil
}

// named returns the parameter that names what a page is about.
func (r request) named(key string) (string, error) {
	if name := r.field(key); name != "" {
		return name, nil
	}
	return "", fmt.Errorf("%w: the URL lacks the parameter %q. Use the search box to find the page",
		identity.ErrInvalid, key)
}
