// The command line, tool and output type that the client programs share. See ../scenarios.py.
import { z } from "zod";

export const [api, scenario, model, question] = process.argv.slice(2);
export const messages = [{ role: "user", content: question }];
export const Location = z.object({ city: z.string() });
export const Forecast = z.object({ city: z.string(), celsius: z.number().int() });
export const getWeather = ({ city }) => `21 degrees in ${city}`;
