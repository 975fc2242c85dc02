package consul

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// acrossNamespaces is from Consul's free edition, where orders in shop calls postgres in data by its name alone.
const acrossNamespaces = `
{kind: ServiceIntentions, metadata: {namespace: shop},
  spec: {destination: {name: orders}, sources: [{name: web, action: allow}]}}
---
{kind: ServiceIntentions, metadata: {namespace: data},
  spec: {destination: {name: postgres}, sources: [{name: orders, action: allow}]}}`

func TestNotesSayWhichIDEachServiceGot(t *testing.T) {
	const ns = "spiffe://example.org/ns/"
	for name, c := range map[string]struct {
		text   string
		change func(*Options)
		want   []string // regular expressions
	}{
		"one namespace": {
			text: acrossNamespaces, change: func(o *Options) { o.Namespace = "shop" },
			want: []string{
				"^service orders: its ID is " + ns + "shop/sa/orders, " +
					".*namespace shop with the service account orders.*--service orders=SPIFFE-ID$",
				"^service postgres: its ID is " + ns + "shop/sa/postgres, " +
					".*--service postgres=" + ns + "data/sa/postgres$",
				"^service web: ",
			},
		},
		"mirrored": {
			text: acrossNamespaces, change: func(o *Options) { o.Mirror = true },
			want: []string{
				"free edition has no namespaces.*with --namespace", "^service data/orders: .*--service data/orders=",
				"^service data/postgres: ", "^service shop/orders: ", "^service shop/web: ",
			},
		},
		"a given ID, a peer and a wildcard": {
			text: to("api", "name: web, peer: far, action: allow", `name: "*", action: allow`),
			change: func(o *Options) {
				o.Services, o.Peers = []string{"api=spiffe://example.org/api"}, []string{"far=far.org"}
			},
			want: []string{
				"^service api: its ID is spiffe://example.org/api, as --service says$",
				"^service web: its ID is spiffe://far.org/ns/default/sa/web, .*correct the ID in the output",
				`^service \*: the wildcard stands for ` + ns + `default/sa/\*`,
			},
		},
	} {
		o := options()
		c.change(&o)
		_, report, err := Intentions([]File{{"f", []byte(c.text)}}, o)
		if err != nil {
			t.Fatalf("%s: the import failed: %v", name, err)
		}

		matches := func(note, want string) bool { return regexp.MustCompile(want).MatchString(note) }
		if !slices.EqualFunc(report.Notes(), c.want, matches) || len(report.LeftOut) > 0 {
			t.Errorf("%s: the notes are %q and it leaves out %q, want only %q",
				name, report.Notes(), report.LeftOut, c.want)
		}
	}
}

func TestTheSuggestedFlagCorrectsTheID(t *testing.T) {
	files, o := []File{{"f", []byte(acrossNamespaces)}}, options()
	o.Mirror, o.Services = true, []string{"data/orders=spiffe://example.org/ns/shop/sa/orders"}
	if _, _, err := Intentions(files, o); err == nil || !strings.Contains(err.Error(), "with --namespace") {
		t.Errorf("with mirrored namespaces, the error is %v, want the advice to use --namespace", err)
	}

	o.Mirror, o.Namespace, o.Services = false, "shop", nil
	_, report, err := Intentions(files, o)
	if err != nil {
		t.Fatal(err)
	}
	o.Services = regexp.MustCompile(`\w+=spiffe://\S+`).FindAllString(strings.Join(report.Notes(), " "), -1)

	rules, _, err := Intentions(files, o)
	const want = "spiffe://example.org/ns/shop/sa/orders spiffe://example.org/ns/data/sa/postgres"
	if err != nil || len(rules) != 2 || fmt.Sprint(rules[1].From, " ", rules[1].To) != want {
		t.Errorf("with --service %q, the import gives %v and %v, want an intention for %s",
			o.Services, rules, err, want)
	}
}
