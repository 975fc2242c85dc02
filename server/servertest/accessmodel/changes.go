package accessmodel

import (
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/rulefile"
	"countersign.io/countersign/secrets/secret"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/server/change/write"
	"countersign.io/countersign/server/identities/providers"
	"countersign.io/countersign/server/servertest"
	"countersign.io/countersign/server/servertest/world"
)

// This file makes the random records, and the commands and files that write them.

// Pick returns one of the values at random.
func Pick[T any](m *Model, values ...T) T { return values[m.random.IntN(len(values))] }

func (m *Model) pattern() identity.Pattern {
	return td + Pick[identity.Pattern](m, "/a", "/a", "/b", "/t/web", "/t/*", "/ns/shop/sa/web", "/ns/shop/*", "/*")
}

func (m *Model) maybeExpiry() time.Time {
	return Pick(m, time.Time{}, time.Time{}, time.Time{}, m.expiry)
}

func (m *Model) podsOfShop() []identity.Selector {
	return slices.Concat(
		Pick[[]identity.Selector](m, nil, nil, []identity.Selector{"k8s:node-name:n1"}),
		[]identity.Selector{"k8s:ns:shop"},
		Pick(m, nil, []identity.Selector{"k8s:sa:web"}, []identity.Selector{"k8s:sa:job"}))
}

// adminID has at most one entry, so that no other entry waits for the end of its reservation.
const adminID = td + "/admin"

// like returns a random record that could replace this one.
func (m *Model) like(record any) any {
	switch r := record.(type) {
	case *identity.Entry:
		if r.SPIFFEID == adminID {
			return &identity.Entry{
				SPIFFEID: adminID, Selectors: []identity.Selector{"k8s:cluster:c1", "k8s:ns:shop", "k8s:sa:job"},
				AdminRole: identity.AdminOperator, AdminScope: Pick(m, "shop", "payroll"), ExpiresAt: m.maybeExpiry(),
			}
		}
		cluster := Pick[identity.Selector](m, "k8s:cluster:c1", "k8s:cluster:c1", "k8s:cluster:c1", "k8s:cluster:west")
		return &identity.Entry{
			SPIFFEID: td + Pick(m, "/a", "/b", "/t/{k8s:sa}"), ExpiresAt: m.maybeExpiry(),
			Selectors:   append([]identity.Selector{cluster}, m.podsOfShop()...),
			KeepDefault: Pick(m, "", "", "", identity.DefaultFirst, identity.DefaultLast),
		}
	case *identity.Intention:
		return &identity.Intention{
			From: m.pattern(), To: m.pattern(), Action: Pick(m, identity.Allow, identity.Allow, identity.Deny),
			Ports: Pick(m, nil, nil, []uint16{80}, []uint16{81}, []uint16{80, 81}), ExpiresAt: m.maybeExpiry(),
			Shadow: m.random.IntN(10) == 0,
		}
	case *secret.Policy:
		return &secret.Policy{
			Prefix: Pick(m, "/", "shop/", "shop/", "shop/a"), ID: m.pattern(),
			Can:  Pick(m, []secret.Capability{secret.Read}, []secret.Capability{secret.Read, secret.Write}),
			Deny: m.random.IntN(3) == 0, Guarded: m.random.IntN(12) == 0,
		}
	case *identity.RoleBinding:
		return &identity.RoleBinding{
			Name: "platform", Provider: "company", Group: "platform", Scope: Pick(m, "shop", "payroll"),
			Role: Pick(m, identity.AdminReader, identity.AdminOperator),
		}
	case *identity.Provider:
		return &identity.Provider{
			Name: "ci", Issuer: m.CI.URL, CAPEM: m.CI.CA, Audience: "countersign", Outlive: time.Hour,
			Require: []string{"repository_owner_id=" + Pick(m, "4711", "4712")},
		}
	case *identity.Scope:
		selectors := m.podsOfShop()
		if slices.Contains(selectors, "k8s:sa:web") || len(selectors) == 3 {
			selectors = append(selectors, identity.Or, "k8s:cluster:west", "k8s:sa:job")
		}
		return &identity.Scope{Name: "shop", IDs: []identity.Pattern{td + "/ns/shop/*"}, Selectors: selectors}
	}
	k, _ := m.State.KubeCluster(record.(*identity.KubeCluster).Name)
	return &identity.KubeCluster{
		Name: k.Name, Issuer: k.Issuer, Audience: k.Audience, JWKS: k.JWKS,
		DefaultID: Pick(m, "", identity.DefaultKubeID, identity.DefaultKubeID, "/t/{k8s:sa}"),
	}
}

func (m *Model) newRecord() any {
	if m.random.IntN(6) > 0 {
		return m.like(Pick[any](m, &identity.Entry{}, &identity.Intention{}, &secret.Policy{}))
	}
	return m.like(Pick[any](m, &identity.Entry{SPIFFEID: adminID}, &identity.RoleBinding{}, &identity.Provider{},
		&identity.Scope{}, &identity.KubeCluster{Name: Pick(m, world.Cluster, "west")}))
}

// edits returns a record with one field changed, or the record without each of its fields in turn.
func (m *Model) edits(record any) (all []any) {
	old, other := reflect.ValueOf(record).Elem(), reflect.ValueOf(m.like(record)).Elem()
	leavesOut := m.random.IntN(4) == 0
	for i := range old.NumField() {
		edited := reflect.New(old.Type())
		edited.Elem().Set(old)
		switch field := edited.Elem().Field(i); {
		case slices.Contains([]string{"ManagedBy", "Revision", "CreatedAt", "Since"}, old.Type().Field(i).Name):
			continue
		case leavesOut:
			field.SetZero()
		case field.Type() == reflect.TypeFor[string]() && old.Type().Field(i).Name == "ID":
			continue
		default:
			field.Set(other.Field(i))
		}
		if describe(edited.Interface()) != describe(record) {
			all = append(all, edited.Interface())
		}
	}
	if leavesOut || len(all) == 0 {
		return all
	}
	return []any{Pick(m, all...)}
}

// editable returns the stored records that commands may change.
func (m *Model) editable() (editable []any) {
	for _, key := range m.now.keys {
		e, isEntry := m.now.records[key].(*identity.Entry)
		isFixed := key == "provider company" || key == "scope payroll" || (isEntry && e.ID == m.Shop.Id)
		if !isFixed && !identity.ByController(owner(m.now.records[key])) {
			editable = append(editable, m.now.records[key])
		}
	}
	// The keys of entries and intentions are random, and must not decide what a seed does.
	slices.SortStableFunc(editable, compareRecords)
	return editable
}

// command makes a change by hand.
func (m *Model) command() {
	editable := m.editable()
	old := Pick(m, editable...)
	switch n := m.random.IntN(10 + len(editable)); {
	case n < 12:
		m.put(nil, m.newRecord(), false)
	case n%2 == 0:
		inFull := m.random.IntN(3) > 0
		for _, next := range m.edits(old) {
			m.put(m.now.records[keyOf(old)], next, inFull)
		}
	default:
		m.remove(old)
	}
}

// put writes a record as a command does. With inFull it sends the revision, as the commands named update do.
func (m *Model) put(old, record any, inFull bool) {
	c := Change{Text: "put " + describe(record), Put: []any{record}}
	revision := uint64(0)
	if old != nil {
		revision = manifest.Revision(old)
	}

	c.Do = func(accept ...string) error {
		ctx := world.Accepting(m.T.Context(), accept...)
		switch r := record.(type) {
		case *identity.Entry:
			e, call := api.EntryToWire(r), adminv1.NewAdminClient(m.Root).UpdateEntry
			e.Revision = 0
			if inFull {
				e.Revision = revision
			}
			if old == nil {
				call = adminv1.NewAdminClient(m.Root).CreateEntry
			}
			return servertest.ErrOf(call(ctx, e))
		case *identity.Intention:
			next := *r
			next.Revision = revision
			if old != nil {
				client := adminv1.NewIntentionsClient(m.Root)
				return servertest.ErrOf(rulefile.Update(ctx, client, old.(*identity.Intention), &next))
			}
			return servertest.ErrOf(rulefile.Put(ctx, adminv1.NewIntentionsClient(m.Root), &next))
		case *secret.Policy:
			p := write.PolicyToWire(r)
			p.Revision, p.ManagedBy = 0, ""
			return servertest.ErrOf(m.Local.SetSecretPolicy(ctx, p))
		case *identity.RoleBinding:
			b := &adminv1.RoleBinding{Name: r.Name, Provider: r.Provider, Group: r.Group, Role: string(r.Power())}
			req := &adminv1.PutRoleBindingRequest{Binding: b, Replace: true}
			return servertest.ErrOf(m.Roles.PutRoleBinding(ctx, req))
		case *identity.Provider:
			return servertest.ErrOf(m.Providers.AddProvider(ctx, providers.Request(r, true)))
		case *identity.KubeCluster:
			k := api.KubeClusterToWire(r)
			k.Replace = true
			return servertest.ErrOf(adminv1.NewAdminClient(m.Root).AddKubeCluster(ctx, k))
		}
		return errors.ErrUnsupported // scopes change only through files
	}
	_, isEntry := record.(*identity.Entry)
	_, isRule := record.(*identity.Intention)
	c.InFull = (isEntry && inFull) || isRule
	m.Try(c)
}

func (m *Model) remove(record any) {
	m.Try(Change{Text: "delete " + describe(record), Do: func(accept ...string) error {
		ctx := world.Accepting(m.T.Context(), accept...)
		switch r := record.(type) {
		case *identity.Entry:
			return servertest.ErrOf(adminv1.NewAdminClient(m.Root).DeleteEntry(ctx, &adminv1.NameRequest{Name: r.ID}))
		case *identity.Intention:
			return servertest.ErrOf(rulefile.Delete(ctx, adminv1.NewIntentionsClient(m.Root), r.ID, false))
		case *secret.Policy:
			return servertest.ErrOf(m.Local.DeleteSecretPolicy(ctx, write.PolicyToWire(r)))
		}
		return errors.ErrUnsupported // the world needs its other records
	}})
}

// editFile changes the file of the owner git, or the one that is applied without an owner, and applies it.
func (m *Model) editFile() {
	options := Pick(m, world.Pruning(), world.Pruning(), &world.ApplyOptions{Owner: "git"}, &world.ApplyOptions{})
	options.AllowEmpty = true
	file := m.files[options.Owner]

	n := m.random.IntN(4 + 2*len(file))
	if n < 4 {
		record := m.newRecord()
		if r, ok := record.(*identity.Intention); ok {
			r.ID = Pick(m, "", fmt.Sprint("rule", m.random.Uint32()))
		}
		m.apply(options, append(slices.Clone(file), record))
		return
	}

	i := m.random.IntN(len(file))
	switch n % 4 {
	case 0:
		m.apply(options, file) // which undoes edits by hand
	case 1:
		if key := keyOf(file[i]); !slices.Contains(fixedKeys(), key) {
			m.apply(options, slices.Delete(slices.Clone(file), i, i+1))
		}
	default:
		for _, edited := range m.edits(file[i]) {
			m.apply(options, slices.Replace(slices.Clone(file), i, i+1, edited))
		}
	}
}

// incident denies by hand what one of the files' intentions or policies is about, and then applies the files again.
func (m *Model) incident() {
	options := Pick(m, world.Pruning(), world.Pruning(), &world.ApplyOptions{})
	rules := slices.DeleteFunc(m.editable(), func(record any) bool {
		isRule := strings.HasPrefix(keyOf(record), "intention ") || strings.HasPrefix(keyOf(record), "policy ")
		return !isRule || owner(record) != options.Owner
	})
	if len(rules) == 0 {
		return
	}

	switch old := Pick(m, rules...).(type) {
	case *identity.Intention:
		next := *old
		next.Action, next.Shadow, next.Ports = identity.Deny, false, Pick(m, nil, old.Ports)
		m.put(old, &next, true)
	case *secret.Policy:
		m.put(old, &secret.Policy{Prefix: old.Prefix, ID: old.ID, Deny: true}, false)
	}
	m.apply(options, m.files[options.Owner])
}

// fixedKeys names the records that no file prunes, because the world needs them.
func fixedKeys() []string {
	return []string{"cluster c1", "cluster west", "provider ci", "binding platform", "scope shop"}
}

func (m *Model) apply(options *world.ApplyOptions, file []any) {
	var records []manifest.Record
	text := fmt.Sprintf("apply {%v}", options)
	for _, record := range file {
		records, text = append(records, manifest.Record{Value: record}), text+"\n\t"+describe(record)
	}
	send := func(dry bool, accept ...string) (*adminv1.ApplyResponse, error) {
		return manifest.Apply(world.Accepting(m.T.Context(), accept...), m.Root, records, options, dry)
	}

	applied := m.Try(Change{Text: text, Put: file, ByOwner: true, Do: func(accept ...string) error {
		return servertest.ErrOf(send(false, accept...))
	}})
	if !applied {
		return
	}

	m.files[options.Owner] = file
	for _, dry := range []bool{true, false} {
		if res, err := send(dry); err != nil || len(res.Changes) > 0 {
			m.fail(text, fmt.Sprintf("repeated with dry = %t: %v, %v; want no change", dry, res, err))
		}
	}
}
