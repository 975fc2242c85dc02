package admin

import (
	"fmt"
	"io"

	adminv1 "countersign.io/countersign/api/admin/v1"
)

// holderRows returns a row for each holder of our roots, and another if there is something to do about it.
func holderRows(all []*adminv1.TrustHolder) (rows [][]string) {
	for _, h := range all {
		who := h.Kind + " " + h.Name
		if h.Why != "" {
			who += ": " + h.Why
		}
		rows = append(rows, []string{h.State, who})
		if h.Todo != "" {
			rows = append(rows, []string{"  to do", h.Todo})
		}
	}
	return rows
}

// printHolders prints the holders before and after the progress of a rotation with a taint.
func printHolders(w io.Writer, r *adminv1.Rotation) {
	if !r.GetTaint() {
		return
	}
	for _, row := range holderRows(r.Holders) {
		fmt.Fprintf(w, "%-12s %s\n", oneLine(row[0]), oneLine(row[1]))
	}
}
