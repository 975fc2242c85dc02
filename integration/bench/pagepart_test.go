package main

import (
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"
)

func readPage(t *testing.T, root, file string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root, file))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// copyOfPages returns a directory with the two pages of the manual, and with no published rows.
func copyOfPages(t *testing.T) string {
	t.Helper()
	return folderOf(t, map[string]string{
		pageFile: readPage(t, "../..", pageFile), sizingFile: readPage(t, "../..", sizingFile), publishedFile: "{}",
	})
}

func publishRow(root, text string) error {
	b := &bench{root: root, rows: table(), results: map[string]*result{}, only: regexp.MustCompile("")}
	b.stderr = io.Discard
	b.result("jwt").add(check{}, "%s", text)
	return b.publish(machine{})
}

func TestScaleAndBenchKeepEachOthersParts(t *testing.T) {
	root := copyOfPages(t)
	if err := publishRow(root, "first bench"); err != nil {
		t.Fatal(err)
	}

	parts := scaleReport([]*outcome{madeUpDay(1234, time.Second, 0)}, auditCost{256, 1024}, "", machine{cores: 2})
	for _, part := range append(parts, pagePart{pageFile, regionsPart, "new regions\n"}) {
		if err := part.write(root); err != nil {
			t.Fatal(err)
		}
	}
	page, guide := readPage(t, root, pageFile), readPage(t, root, sizingFile)
	wantText(t, page, true, "first bench", "| 1,234 workloads", "new regions", "## Running it")
	wantText(t, page, false, "| 1,000 workloads", "| 40 ms |", "cores, steady")
	wantText(t, guide, true, "# Size the", "| 1,234 |", "## Beyond one cluster")
	wantText(t, guide, false, "| 1,000 |", "growth", "Machine:")

	if err := publishRow(root, "second bench"); err != nil {
		t.Fatal(err)
	}
	if got := readPage(t, root, pageFile); got != strings.Replace(page, "first bench", "second bench", 1) {
		t.Errorf("make bench should change its own row and nothing else, but wrote:\n%s", got)
	}
}

func TestAPageWithoutAMarkIsNotWritten(t *testing.T) {
	for _, mark := range []string{generatedBegin(breadthPart), generatedEnd} {
		page := strings.Replace(readPage(t, "../..", pageFile), mark, "", 1)
		root := folderOf(t, map[string]string{pageFile: page, publishedFile: "{}"})

		scaleErr, benchErr := pagePart{pageFile, breadthPart, "new"}.write(root), publishRow(root, "new")
		if scaleErr == nil || benchErr == nil || readPage(t, root, pageFile) != page {
			t.Errorf("without %q: got %v and %v, want two errors and an unchanged page", mark, scaleErr, benchErr)
		}
	}
}

// The guide advises the steady cores as the request, and the cores for a start as the lowest limit.
func TestSizingGivesNoCPULimitBelowTheRequest(t *testing.T) {
	_, current, _, err := cutPage("../../"+sizingFile, sizingPart)
	if err != nil {
		t.Fatal(err)
	}
	var cheapStart strings.Builder
	sizing(&cheapStart, []*outcome{madeUpDay(1000, time.Second/10, 0)}, auditCost{256, 1024})

	cores := regexp.MustCompile(`(?m)^\| (\d[^|]*) \| ([\d.]+) \| ([\d.]+) \|`)
	for _, text := range []string{current, cheapStart.String()} {
		rows := cores.FindAllStringSubmatch(text, -1)
		if len(rows) < 3 {
			t.Errorf("found %d sizes, want at least 3 in:\n%s", len(rows), text)
		}
		for _, row := range rows {
			request, _ := strconv.ParseFloat(row[2], 64)
			limit, _ := strconv.ParseFloat(row[3], 64)
			if limit < request {
				t.Errorf("%s workloads: the limit of %v cores is below the request of %v", row[1], limit, request)
			}
		}
	}
}

func TestSizingNeverGivesALargerFleetFewerCores(t *testing.T) {
	small, large := madeUpDay(1000, 0, 0), madeUpDay(10000, 0, 0)
	small.step("rest").members, large.step("rest").members = 202*time.Millisecond, 198*time.Millisecond

	var table strings.Builder
	sizing(&table, []*outcome{small, large}, auditCost{256, 1024})
	wantText(t, table.String(), true, "| 1,000 | 0.2 | 0.2 |", "| 10,000 | 0.2 | 0.2 |")
}
