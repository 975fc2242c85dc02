package kubejoin

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
)

// imageLine matches a container's image in the rendered chart.
var imageLine = regexp.MustCompile(`(?m)^ +image: "?([^\s"]+)"?$`)

// keptImages describes the images that do not follow this program's release, because an earlier join has chosen them.
// values are those of the rendered chart, and given are those among them that this join has set.
func keptImages(rendered []byte, values, given map[string]any) (notes []string) {
	for _, found := range imageLine.FindAllSubmatch(rendered, -1) {
		image := string(found[1])
		part, key := "image", "tag"
		for _, own := range []string{"members", "controller", "agent"} { // a part's own image overrides the tag
			if valueAt(values, own, "image") == image {
				part, key = own, "image"
			}
		}
		if valueAt(values, part, key) == "" || valueAt(given, part, key) != "" {
			continue
		}

		note := fmt.Sprintf("Keeping the image %s from an earlier join. To upgrade it, add --set %s.%s=%s",
			image, part, key, strings.ToUpper(key))
		if !slices.Contains(notes, note) {
			notes = append(notes, note)
		}
	}
	return notes
}

func valueAt(values map[string]any, part, key string) string {
	below, _ := values[part].(map[string]any)
	if below[key] == nil {
		return ""
	}
	return fmt.Sprint(below[key])
}
