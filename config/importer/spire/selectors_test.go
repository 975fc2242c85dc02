package spire

import (
	"fmt"
	"strings"
	"testing"
)

func TestALabelThatComposeBuildsIntoImagesGetsANote(t *testing.T) {
	for label, want := range map[string]bool{
		"com.docker.compose.service:web":        true,
		"com.docker.compose.project:shop":       true,
		"com.docker.compose.container-number:1": false, // only containers have it
		"app:com.docker.compose.service":        false,
	} {
		entries, report, err := Entries("f", export(row("/web", "/node", "docker:label:"+label)),
			Options{Parents: []string{td + "/node=agent:kind:join_token"}})
		if err != nil || len(entries) != 1 || len(report.LeftOut) > 0 {
			t.Fatalf("%s gives %v, %+v and %v, want one entry", label, entries, report, err)
		}
		if got := strings.Contains(fmt.Sprint(report.Notes()), "Compose builds"); got != want {
			t.Errorf("%s gives the notes %q; want one about Compose: %v", label, report.Notes(), want)
		}
	}
}
