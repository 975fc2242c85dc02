package kubejoin

import (
	"slices"
	"strings"
	"testing"

	"sigs.k8s.io/yaml"
)

func TestPlanNamesTheImagesThatItKeeps(t *testing.T) {
	const tagged, own = "image: {registry: r.test, tag: old}", "agent: {image: 'r.test/own:1'}"
	for _, tc := range []struct {
		earlier, given string
		want           []string
	}{
		{"image: {registry: r.test}", "", nil},
		{tagged, "image: {tag: new}", nil},
		{tagged, "image: {tag: ''}", nil},
		{tagged, "image: {tag: null}", nil},
		{own, own, nil},
		{tagged, "", []string{"r.test/countersign-agent:old from an earlier join. To upgrade it, add --set image.tag"}},
		{tagged, "controller: {enabled: true}", []string{"r.test/countersign-agent:old", "r.test/countersign:old"}},
		{own, "image: {tag: new}", []string{"r.test/own:1 from an earlier join. To upgrade it, add --set agent.image"}},
	} {
		o := Options{Servers: []string{"ca.test:1"}, CAPin: pin, AppVersion: "new"}
		if err := yaml.Unmarshal([]byte(tc.given), &o.Values); err != nil {
			t.Fatal(err)
		}
		p, err := clusterWith(t, map[string]string{agents: ourAgents, valuesMap: tc.earlier}).Plan(t.Context(), o, nil)
		if err != nil {
			t.Fatal(err)
		}
		if !slices.EqualFunc(p.KeptImages, tc.want, strings.Contains) {
			t.Errorf("after %q, a join with %q says %q, want %q", tc.earlier, tc.given, p.KeptImages, tc.want)
		}
	}
}
