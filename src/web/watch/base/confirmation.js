// @ts-check
// A button for an action that cannot be undone.
import { el, setText } from "../../shared/elements.js";
import { redraw } from "./frames.js";

/** Asks a question at the first click, and acts at the second. */
export class ConfirmingButton {
  isAsking = false;
  /** @type {HTMLElement} */
  element = el("button", { type: "button" });

  /** @param {string} label @param {string} question @param {() => void} action */
  constructor(label, question, action) {
    this.label = label;
    this.question = question;
    this.element.append(label);
    this.element.onblur = () => this.setAsking(false);
    this.element.onclick = ({ detail: clicks }) => {
      // A double click is not a confirmation.
      const isConfirmed = this.isAsking && clicks <= 1;
      this.setAsking(!isConfirmed);
      if (isConfirmed) action();
    };
  }

  /** @param {boolean} isAsking */
  setAsking(isAsking) {
    if (isAsking === this.isAsking) return;

    this.isAsking = isAsking;
    this.element.classList.toggle("confirming", isAsking);
    setText(this.element, isAsking ? this.question : this.label);
    redraw();
  }
}
